// API requests, DOM helpers and formatting. To prevent XSS, data is only ever inserted as text nodes.

export const byId = (id) => document.getElementById(id);

/** Return a new element. Strings and numbers among the children become text. */
export function make(tag, className, ...children) {
  const element = document.createElement(tag);
  if (className) element.className = className;
  element.append(...children);
  return element;
}

/** Return a table row. Each cell is [class, ...children]. */
export const row = (...cells) => make("tr", "", ...cells.map((cell) => make("td", ...cell)));

/** Replace an element's children only if they changed, so that the user's text selection is preserved. */
export function fill(element, ...children) {
  const next = element.cloneNode();
  next.append(...children);
  if (!next.isEqualNode(element)) element.replaceChildren(...next.childNodes);
}

function scaled(number, step, units) {
  let power = 0;
  for (; number >= step - 0.5 && power < units.length - 1; power++) number /= step;
  return `${+number.toFixed(number < 10 ? 1 : 0)}${units[power]}`;
}
export const showCount = (count) => scaled(count, 1000, ["", "k", "M"]);
export const showBytes = (bytes) => scaled(bytes, 1024, [" B", " KB", " MB", " GB", " TB"]);
export const showMicroseconds = (us) => scaled(us, 1000, [" µs", " ms", " s"]);

export function showSeconds(seconds) {
  const [size, unit] = [[86400, "d"], [3600, "h"], [60, "min"]].find(([size]) => seconds >= 2 * size) ?? [1, "s"];
  return `${Math.round(seconds / size)} ${unit}`;
}

/** Escape each character that matches `pattern` as \xNN. The default pattern matches control characters. */
export const escaped = (text, pattern = /\p{Cc}/gu) =>
  text.replace(pattern, (char) => `\\x${char.charCodeAt(0).toString(16).padStart(2, "0")}`);

export const toBase64 = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));

/** Credentials are kept until the tab closes. Unlike a cookie, they are never sent with other pages' requests. */
export const login = {
  get: () => sessionStorage.getItem("login"),
  set: (user, password) => sessionStorage.setItem("login", toBase64(new TextEncoder().encode(`${user}:${password}`))),
  clear: () => sessionStorage.removeItem("login"),
};

/** Call an API endpoint and return its JSON. A thrown error has a `status` if the node responded. */
export async function api(path, body) {
  const response = await fetch(path, {
    method: body ? "POST" : "GET",
    body: body && JSON.stringify(body),
    headers: login.get() ? { Authorization: `Basic ${login.get()}` } : {},
    signal: AbortSignal.timeout(8000),
    redirect: body ? "manual" : "follow", // the content security policy blocks requests to other shards
  });
  if (response.type === "opaqueredirect") throw new Error("This data is in another shard. Use that shard's console.");
  const json = await response.json();
  if (!response.ok) throw Object.assign(new Error(json.error), { status: response.status });
  return json;
}
