// Requests to the node, and the making of elements. Data only ever enters the page as text nodes.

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

/** Replace the children of an element, unless they are the same: that would clear the user's selection. */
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

/** Return the text with \xNN for each character that matches, by default for each control character. */
export const escaped = (text, pattern = /\p{Cc}/gu) =>
  text.replace(pattern, (char) => `\\x${char.charCodeAt(0).toString(16).padStart(2, "0")}`);

export const toBase64 = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));

/** The login lasts as long as the tab. Unlike a cookie, it is not sent with other pages' requests. */
export const login = {
  get: () => sessionStorage.getItem("login"),
  set: (user, password) => sessionStorage.setItem("login", toBase64(new TextEncoder().encode(`${user}:${password}`))),
  clear: () => sessionStorage.removeItem("login"),
};

/** Return the JSON of a route. The error has a `status` if the node has answered. */
export async function ask(path, body) {
  const response = await fetch(path, {
    method: body ? "POST" : "GET",
    body: body && JSON.stringify(body),
    headers: login.get() ? { Authorization: `Basic ${login.get()}` } : {},
    signal: AbortSignal.timeout(8000),
    redirect: body ? "manual" : "follow", // the page may not talk to another shard
  });
  if (response.type === "opaqueredirect") throw new Error("This is in another shard. Use the console of that shard.");
  const answer = await response.json();
  if (!response.ok) throw Object.assign(new Error(answer.error), { status: response.status });
  return answer;
}
