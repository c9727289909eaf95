// The key browser: lists keys and previews their values, using only read commands.
import { api, byId, escaped, escapedByte, fill, make, requires, row, showBytes, timeOf, toBase64 } from "./shared.js";

const KEYS_PER_PAGE = 100, SCANS_PER_PAGE = 100, ITEMS_MAX = 100, CHARS_MAX = 4096;
/** The node truncates each reply (see preview.py), but has to read it first. This limits how much it reads. */
const READ_BYTES_MAX = 4 << 20;

/** The least time before a search that failed during an outage is repeated. */
const RETRY_MS = 2000;

const pairs = (items) => items.flatMap((item, place) => (place % 2 ? [] : [items.slice(place, place + 2)]));

/** For each collection type: the size command, the name of an element, and a function that reads `count` rows. */
const COLLECTIONS = {
  hash: ["HLEN", "field", async (run, key, count) => pairs((await run("HSCAN", key, 0, "COUNT", count))[1])],
  set: ["SCARD", "member", async (run, key, count) => (await run("SSCAN", key, 0, "COUNT", count))[1].map((each) => [each])],
  list: ["LLEN", "item", async (run, key, count) => (await run("LRANGE", key, 0, count - 1)).map((each, at) => [`${at}`, each])],
  zset: ["ZCARD", "member", async (run, key, count) =>
    pairs(await run("ZRANGE", key, 0, count - 1, "WITHSCORES")).map((pair) => pair.reverse())],
  stream: ["XLEN", "record", (run, key, count) => run("XREVRANGE", key, "+", "-", "COUNT", count)],
};

/** Return the approximate size of a reply before it was truncated. */
const sizeOf = (reply) =>
  (Array.isArray(reply) ? reply.reduce((sum, each) => sum + sizeOf(each), 0) : reply.bytes ?? JSON.stringify(reply).length);

/** Format an API string for display. Control characters and non-UTF-8 bytes are escaped as \xNN. */
function asText(value) {
  if (value.omitted) return `… ${value.omitted / 2} more fields`;
  if (Array.isArray(value)) return pairs(value).map((pair) => pair.map(asCell).join(": ")).join("\n");
  if (typeof value === "string") return escaped(value, /(?![\t\n])\p{Cc}/gu);
  const binary = atob(value.base64);
  try {
    // Truncating can split the last character, which the decoder omits in streaming mode.
    const bytes = Uint8Array.from(binary, (each) => each.charCodeAt(0));
    return asText(new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes, { stream: "bytes" in value }));
  } catch {
    return binary.replace(/[^ -~]/g, (char) => escapedByte(char.charCodeAt(0)));
  }
}

/** Format an element of a collection, and give its size if it is truncated. */
const asCell = (value) => asText(value) + (value.bytes ? `… (${showBytes(value.bytes)} in all)` : "");

function asName(key) {
  const text = escaped(asText(key));
  return text.length > CHARS_MAX ? `${text.slice(0, CHARS_MAX)}…` : text || '""';
}

/** Return the bytes of `text`, in which \xNN stands for one byte, as an API string. `spell` encodes such a byte. */
function unescaped(text, spell = (byte) => [byte]) {
  const parts = text.split(/\\x([0-9a-f]{2})/i);
  const bytes = parts.flatMap((part, place) => (place % 2 ? spell(parseInt(part, 16)) : [...new TextEncoder().encode(part)]));
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(Uint8Array.from(bytes));
  } catch {
    return { base64: toBase64(bytes) };
  }
}

/** Convert search text to a pattern for SCAN. A backslash that escapes nothing, as in App\Models, stands for itself. */
function patternOf(text) {
  const doubled = text.replace(/\\(x[0-9a-f]{2}|[*?[\]\\^-])?/gi, (match, escapee) => (escapee ? match : "\\\\"));
  return unescaped(doubled, (byte) => [0x5c, byte]);
}

/** Indent compact JSON. JSON.parse would round large integers, reorder numeric keys and reject truncated text. */
function indented(json) {
  let depth = 0;
  const newline = () => `\n${"  ".repeat(depth)}`;
  return json.replace(/"(?:\\.|[^"\\])*"?|\{\}|\[\]|[{}[\],:]/g, (token) => {
    switch (token) {
      case "{": case "[": depth++; return token + newline();
      case "}": case "]": depth--; return newline() + token;
      case ",": return token + newline();
      case ":": return ": ";
      default: return token;
    }
  });
}

/** Format the result of TTL or HTTL without rounding it. */
function showTtl(seconds) {
  if (seconds < 0) return seconds === -1 ? "no expiry" : "expired";
  const parts = [[seconds / 86400, "d"], [(seconds / 3600) % 24, "h"], [(seconds / 60) % 60, "min"], [seconds % 60, "s"]];
  const text = parts.filter(([count]) => count >= 1).map(([count, unit]) => `${Math.floor(count)} ${unit}`).join(" ");
  return `expires in ${text || "0 s"}`;
}

/** Describe a string or a document of `size` bytes, of which `value` may be only the start. */
const showAmount = (size, value) => showBytes(size) + (value.bytes ? `, first ${showBytes(atob(value.base64).length)} shown` : "");

/** Read the start of a value. Return its description, and the cells of its table. */
async function previewOf(run, key, type) {
  if (type === "string") {
    // The extra byte makes the node mark a longer string as truncated.
    const [size, value] = await Promise.all([run("STRLEN", key), run("GETRANGE", key, 0, CHARS_MAX)]);
    return [`string · ${showAmount(size, value)}`, [[["data", asText(value)]]]];
  }
  if (type === "ReJSON-RL") {
    const size = await run("JSON.DEBUG", "MEMORY", key);
    if (size > READ_BYTES_MAX) return [`JSON · about ${showBytes(size)}, too large to preview`, []];
    const value = await run("JSON.GET", key) ?? "";
    return [`JSON · ${showAmount(value.bytes ?? new Blob([value]).size, value)}`, [[["data", indented(asText(value))]]]];
  }
  if (type === "MBbloom--") {
    const fields = ["ITEMS", "CAPACITY", "FILTERS", "SIZE"];
    const [[count], [capacity], [layers], [size]] = await Promise.all(fields.map((field) => run("BF.INFO", key, field)));
    const filling = `${count.toLocaleString("en")} of ${capacity.toLocaleString("en")} items`;
    return [`Bloom filter · ${filling}, ${layers} layer${layers === 1 ? "" : "s"}, ${showBytes(size)}`, []];
  }
  if (!(type in COLLECTIONS)) throw new Error(type === "none" ? "The key no longer exists." : `Cannot preview the type ${type}.`);
  const [sizeCommand, element, read] = COLLECTIONS[type], size = await run(sizeCommand, key);
  let rows = [];
  for (let count = 1; count <= ITEMS_MAX && rows.length < size && 10 * sizeOf(rows) <= READ_BYTES_MAX; count *= 10) {
    rows = (await read(run, key, count)).slice(0, ITEMS_MAX);
  }
  if (type === "hash" && rows.length < Math.min(size, ITEMS_MAX)) await addFieldNames(run, key, rows);
  const cells = rows.map((values) => values.map((value) => (value === null ? ["note", "value not loaded"] : ["data", asCell(value)])));
  if (type === "hash") await addFieldTtls(run, key, rows, cells);
  const part = size > rows.length ? `, ${{ stream: "newest ", list: "first ", zset: "lowest " }[type] ?? ""}${rows.length} shown` : "";
  return [`${type} · ${size.toLocaleString("en")} ${element}${size === 1 ? "" : "s"}${part}`, cells];
}

/** Add the other fields to the `rows` of a hash whose values are too large to read. Their values are null. */
async function addFieldNames(run, key, rows) {
  const known = new Set(rows.map(([field]) => JSON.stringify(field)));
  if (ITEMS_MAX * sizeOf(rows.map(([field]) => field)) > rows.length * READ_BYTES_MAX) return;
  const [, fields] = await run("HSCAN", key, 0, "COUNT", ITEMS_MAX, "NOVALUES");
  const others = fields.filter((field) => !known.has(JSON.stringify(field)));
  rows.push(...others.slice(0, ITEMS_MAX - rows.length).map((field) => [field, null]));
}

/** Add a column of TTLs to a hash's `cells`, if any field has one. A truncated field cannot be looked up. */
async function addFieldTtls(run, key, rows, cells) {
  const fields = rows.map(([field]) => field).filter((field) => !field.bytes);
  const ttls = fields.length ? await run("HTTL", key, "FIELDS", fields.length, ...fields) : [];
  if (ttls.every((ttl) => ttl === -1)) return;
  rows.forEach(([field], at) => cells[at].push(["note", field.bytes ? "" : showTtl(ttls[fields.indexOf(field)])]));
}

/** The current search, the selected key's button, and the number of the latest preview. Older responses are discarded. */
let search = null, chosen = null, preview = 0;

const refreshButton = make("button", "", "Refresh");

async function showKey(button, own, key) {
  const number = ++preview, pane = byId("value"), isRefresh = chosen === button;
  chosen?.removeAttribute("aria-current");
  (chosen = button).setAttribute("aria-current", "true");
  if (!isRefresh) pane.replaceChildren(refreshButton, make("h3", "data", asName(key)), make("div", "", make("p", "note", "Loading…")));
  refreshButton.onclick = () => showKey(button, own, key);
  let shown;
  try {
    const [about, cells] = await previewOf(own.run, key, await own.run("TYPE", key));
    const facts = [about, showTtl(await own.run("TTL", key)), `database ${own.db}`, `as of ${timeOf(Date.now())}`];
    const table = make("div", "scroll", make("table", "lines", make("tbody", "", ...cells.map((each) => row(...each)))));
    shown = [make("p", "note", facts.join(" · ")), Object.assign(table, { tabIndex: 0 })];
  } catch (error) {
    shown = [make("p", "failed", error.message)];
  }
  if (number !== preview) return;
  pane.lastChild.replaceChildren(...shown);
  pane.scrollIntoView({ block: "nearest" });
}

/** Return a button for `key` in a list, or an empty list if the search `own` has already found it. */
function buttonsFor(own, key) {
  if (own.seen.has(JSON.stringify(key))) return [];
  own.seen.add(JSON.stringify(key));
  return [Object.assign(make("button", "data", asName(key)), { tabIndex: -1, onclick() { showKey(this, own, key); } })];
}

/** Return the buttons of the keys whose name is the search text, either literally or as the list would show it. */
async function findExact(own) {
  const buttons = [];
  for (const key of new Set([own.text, own.text === '""' ? "" : unescaped(own.text)])) {
    try {
      if (await own.run("TYPE", key) !== "none") buttons.push(...buttonsFor(own, key));
    } catch (error) {
      // The text may still be a useful pattern.
      if (!error.isElsewhere && error.status !== 403) throw error;
      if (error.isElsewhere && !/[*?]/.test(own.text)) own.hint = "A key with exactly this name would be in another shard.";
    }
  }
  return buttons;
}

/** List the next page of keys. Return the buttons of the new keys. */
async function findMore() {
  const own = search, exact = [], buttons = [];
  byId("more").hidden = true;
  fill(byId("found"), "Searching…");
  own.isRunning = true;
  own.failure = null;
  try {
    if (own.text && own.cursor === "0") exact.push(...await findExact(own));
    // SCAN examines `count` keys regardless of how many match, so increase the count until the page is full.
    for (let scans = 0, count = KEYS_PER_PAGE; scans < SCANS_PER_PAGE; scans++, count = Math.min(2 * count, 3200)) {
      const [cursor, keys] = await own.run("SCAN", own.cursor, "MATCH", patternOf(own.text || "*"), "COUNT", count);
      own.cursor = cursor;
      buttons.push(...keys.flatMap((key) => buttonsFor(own, key)));
      if (search !== own || cursor === "0" || buttons.length >= KEYS_PER_PAGE) break;
    }
  } catch (error) {
    own.failure = error;
    own.failedTime = Date.now();
  }
  own.isRunning = false;
  if (search !== own) return [];
  buttons.sort((a, b) => a.textContent.localeCompare(b.textContent, "en", { numeric: true }));
  byId("keys").append(...[...exact, ...buttons].map((button) => make("li", "", button)));
  if (!byId("keys").querySelector("[tabindex='0']")) byId("keys").querySelector("button")?.setAttribute("tabindex", 0);
  byId("more").hidden = own.cursor === "0";
  const amount = `${own.seen.size} key${own.seen.size === 1 ? "" : "s"}${own.cursor === "0" ? "" : " so far"}`;
  fill(byId("found"), own.failure?.message ?? `${amount} in database ${own.db}${own.shard ? ` of shard ${own.shard}` : ""}`);
  showSearchAge();
  return buttons;
}

/** The number of keys in this node's group, according to the latest status. Undefined if it is unknown. */
let keysCount;

function showSearchAge() {
  const notes = [`As of ${timeOf(search.time)}.`, search.hint];
  if (keysCount !== search.keysCount) notes.push("Keys were added or removed since then; search again to update the list.");
  fill(byId("found-note"), search.failure ? "" : notes.filter(Boolean).join(" "));
}

function startSearch() {
  const { pattern, db } = byId("search").elements;
  search = chosen = null;
  preview++;
  for (const id of ["keys", "value", "found", "found-note"]) byId(id).replaceChildren();
  byId("more").hidden = true;
  if (!db.validity.valid) return fill(byId("found"), `Enter a database from ${db.min} to ${db.max}.`);
  const run = async (...args) => {
    const json = await api(`v1/console/keys?db=${own.db}`, args);
    own.shard = json.shard;
    return json.result;
  };
  const own = { run, db: db.valueAsNumber, text: pattern.value, cursor: "0", seen: new Set(), time: Date.now(), keysCount };
  search = own;
  findMore();
}

/** Keep the key list true to `view`, the latest status: start the first search, and repeat one that an outage broke. */
export function updateKeys({ lacks, nodes, node_id, outage }) {
  const isAvailable = !outage;
  keysCount = nodes?.find(({ id }) => id === node_id)?.keys_count ?? keysCount;
  if (search?.isRunning) return;
  if (!search) {
    if (lacks.keys.length) fill(byId("found"), requires(lacks.keys));
    else if (!isAvailable) fill(byId("found"), "Waiting for the cluster to become available.");
    else if (byId("search").elements.db.validity.valid) startSearch();
  } else if (search.failure) {
    const { isElsewhere, status = 503 } = search.failure;
    if (isAvailable && !isElsewhere && status >= 500 && Date.now() - search.failedTime > RETRY_MS) findMore();
  } else if (!search.text && !search.seen.size && keysCount !== search.keysCount && !byId("search").elements.pattern.value) {
    if (isAvailable) startSearch(); // listing an empty database costs nothing, and takes nothing from the user
  } else {
    showSearchAge();
  }
}

// The list is a single stop for the Tab key, so that the value comes next. The arrow keys move within it.
byId("keys").onkeydown = (event) => {
  const list = byId("keys"), item = event.target.parentElement;
  const next = { ArrowDown: item.nextSibling, ArrowUp: item.previousSibling, Home: list.firstChild, End: list.lastChild }[event.key];
  if (!next) return;
  event.preventDefault();
  next.firstChild.focus();
};
byId("keys").addEventListener("focusin", ({ target }) => {
  byId("keys").querySelector("[tabindex='0']")?.setAttribute("tabindex", -1);
  target.tabIndex = 0;
});
byId("more").onclick = async () => {
  const own = search, [first] = await findMore();
  if (search === own) (first ?? (byId("more").hidden ? byId("keys").lastChild?.firstChild : byId("more")))?.focus();
};
byId("search").elements.db.oninput = startSearch;
byId("search").onsubmit = (event) => {
  event.preventDefault();
  startSearch();
};
