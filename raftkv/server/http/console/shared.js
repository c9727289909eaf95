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

/** Fill a table body with rows of cells. Each cell gets its column's name, which narrow screens show beside it. */
export function fillTable(body, rows) {
  const names = Array.from(body.parentElement.tHead.rows[0].cells, (cell) => cell.textContent.trim());
  const elements = rows.map((cells) => row(...cells));
  for (const cell of elements.flatMap((element) => [...element.cells])) cell.dataset.name = names[cell.cellIndex];
  fill(body, ...elements);
}

/** Return the sentence for a card whose `commands` the user may not run. */
export const requires = (commands) => `Requires permission to run ${new Intl.ListFormat("en").format(commands)}.`;

export const showNumber = (number) => number?.toLocaleString("en") ?? "–";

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

export const timeOf = (ms) => new Date(ms).toLocaleTimeString("en-GB");

export const escapedByte = (byte) => `\\x${byte.toString(16).padStart(2, "0")}`;

/**
 * Escape the UTF-8 bytes of each character that matches `pattern`. The default matches control and format characters,
 * except the joiners, which emoji and scripts such as Persian need.
 */
export const escaped = (text, pattern = /(?!\p{Join_Control})[\p{Cc}\p{Cf}]/gu) =>
  text.replace(pattern, (char) => Array.from(new TextEncoder().encode(char), escapedByte).join(""));

export const toBase64 = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));

/** Credentials are kept until the tab closes. Unlike a cookie, they are never sent with other pages' requests. */
export const login = {
  get: () => sessionStorage.getItem("authorization"),
  set(user, password) {
    // A proxy may check Basic credentials too, so only a name that Basic cannot carry gets the console's own scheme.
    const [scheme, separator] = user.includes(":") ? ["Login", " "] : ["Basic", ":"];
    sessionStorage.setItem("authorization", `${scheme} ${toBase64(new TextEncoder().encode(user + separator + password))}`);
  },
  clear: () => sessionStorage.removeItem("authorization"),
};

/** Explanations of the node's errors, by Redis prefix. */
const EXPLANATIONS = {
  CLUSTERDOWN: "The cluster is unavailable, because this node cannot reach a leader.",
  LOADING: "This node cannot serve data yet. It is starting, catching up, or waiting for a leader.",
  TRYAGAIN: "This node cannot serve the request right now. Try again.",
  WRONGTYPE: "The key was replaced while it was being read.",
};

export const sentence = (text) => `${text[0].toUpperCase()}${text.slice(1)}${text.endsWith(".") ? "" : "."}`;

/** Call an API endpoint and return its JSON. An error's message is a sentence. It has a `status` if the node responded. */
export async function api(path, body) {
  let response, json;
  try {
    response = await fetch(path, {
      method: body ? "POST" : "GET",
      body: body && JSON.stringify(body),
      headers: login.get() ? { Authorization: login.get() } : {},
      signal: AbortSignal.timeout(8000),
      redirect: body ? "manual" : "follow", // the content security policy blocks requests to other shards
    });
    if (response.type !== "opaqueredirect") json = await response.json(); // a proxy's error page is not JSON
  } catch (cause) {
    const isSilent = ["TimeoutError", "AbortError"].includes(cause.name);
    const message = isSilent ? "The request timed out. This node or the leader may be busy." : "This node is unreachable.";
    throw Object.assign(new Error(message, { cause }), { isSilent });
  }
  if (!json) throw Object.assign(new Error("This data is in another shard. Use that shard's console."), { isElsewhere: true });
  if (response.ok) return json;
  const [, prefix, text] = json.error?.match?.(/^([A-Z]+) (.+)/s) ?? [];
  if (!prefix) throw new Error("This node is unreachable.");
  const explanation = /\bshard \d/.test(text) ? null : EXPLANATIONS[prefix]; // another shard may be at fault
  throw Object.assign(new Error(explanation ?? sentence(text)), { status: response.status });
}
