// The key browser: lists keys and previews their values, using only read commands.
import { api, byId, escaped, fill, make, row, showBytes, showSeconds } from "./shared.js";

const KEYS_PER_PAGE = 100, SCANS_PER_PAGE = 100, ITEMS_MAX = 100, CHARS_MAX = 4096, JSON_BYTES_MAX = 4 << 20;

const pairs = (items) => items.flatMap((item, place) => (place % 2 ? [] : [[item, items[place + 1]]]));

/** For each type: the size command, the name of an element, and a function that reads the first rows. */
const TYPES = {
  string: ["STRLEN", "", async (run, key) => [[await readString(run, key)]]],
  hash: ["HLEN", "field", async (run, key) => pairs((await run("HSCAN", key, 0, "COUNT", ITEMS_MAX))[1])],
  set: ["SCARD", "member", async (run, key) => (await run("SSCAN", key, 0, "COUNT", ITEMS_MAX))[1].map((each) => [each])],
  list: ["LLEN", "item", async (run, key) => (await run("LRANGE", key, 0, ITEMS_MAX - 1)).map((each, at) => [`${at}`, each])],
  zset: ["ZCARD", "member", async (run, key) =>
    pairs(await run("ZRANGE", key, 0, ITEMS_MAX - 1, "WITHSCORES")).map((pair) => pair.reverse())],
  stream: ["XLEN", "record", async (run, key) =>
    (await run("XRANGE", key, "-", "+", "COUNT", ITEMS_MAX)).map(([id, fields]) =>
      [id, pairs(fields).map((pair) => pair.map(asText).join(": ")).join("\n")])],
  "ReJSON-RL": ["JSON.DEBUG MEMORY", "", async (run, key) =>
    [[await run("JSON.DEBUG", "MEMORY", key) > JSON_BYTES_MAX ? "(too large to load)" : await run("JSON.GET", key)]]],
};

/** Read the start of a string. Truncating text can split its last character, which makes the API return it as binary. */
async function readString(run, key) {
  const value = await run("GETRANGE", key, 0, CHARS_MAX - 1);
  if (typeof value === "string" || await run("STRLEN", key) <= CHARS_MAX) return value;
  const bytes = Uint8Array.from(atob(value.base64), (each) => each.charCodeAt(0));
  try {
    // In streaming mode, the decoder omits an incomplete last character.
    return new TextDecoder("utf-8", { fatal: true }).decode(bytes, { stream: true });
  } catch {
    return value;
  }
}

/** Format an API string for display. Control characters and non-UTF-8 bytes are escaped as \xNN. */
function asText(value) {
  const isText = typeof value === "string", text = isText ? value : atob(value.base64);
  const shown = escaped(text.slice(0, CHARS_MAX), isText ? /(?![\t\n])\p{Cc}/gu : /[^ -~]/g);
  return text.length > CHARS_MAX ? `${shown}…` : shown;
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

const showTtl = (ms) => (ms < 0 ? "no expiry" : `expires in ${showSeconds(ms / 1000)}`);

/** The current search and the selected key. Responses for earlier ones are discarded. */
let search = null, chosen = null;

async function showKey(button, run, key) {
  chosen?.removeAttribute("aria-current");
  (chosen = button).setAttribute("aria-current", "true");
  const shown = [make("h3", "data", asText(key))];
  try {
    const type = await run("TYPE", key);
    if (type === "none") throw new Error("The key no longer exists.");
    const [sizeCommand, element, read] = TYPES[type];
    const [size, ttl, all] = await Promise.all([run(...sizeCommand.split(" "), key), run("PTTL", key), read(run, key)]);
    const rows = all.slice(0, ITEMS_MAX);
    let amount = element ? `${size.toLocaleString("en")} ${element}${size === 1 ? "" : "s"}` : showBytes(size);
    if (size > (element ? rows.length : CHARS_MAX)) amount += `, ${element ? rows.length : showBytes(CHARS_MAX)} shown`;
    const isJson = type === "ReJSON-RL", show = isJson ? (cell) => indented(asText(cell)) : asText;
    const table = make("table", "", ...rows.map((cells) => row(...cells.map((cell) => ["data", show(cell)]))));
    shown.push(make("p", "note", `${isJson ? "JSON" : type} · ${amount} · ${showTtl(ttl)}`), make("div", "scroll", table));
  } catch (error) {
    shown.push(make("p", "failed", error.message));
  }
  if (chosen === button) byId("value").replaceChildren(...shown);
}

async function findMore() {
  const own = search, list = byId("keys"), goal = own.seen.size + KEYS_PER_PAGE;
  byId("more").hidden = true;
  byId("found").textContent = "Searching…";
  try {
    // SCAN examines `count` keys regardless of how many match, so increase the count until the page is full.
    for (let scans = 0, count = KEYS_PER_PAGE; scans < SCANS_PER_PAGE; scans++, count = Math.min(2 * count, 3200)) {
      const [cursor, keys] = await own.run("SCAN", own.cursor, "MATCH", own.pattern, "COUNT", count);
      if (search !== own) return;
      own.cursor = cursor;
      for (const key of keys.filter((key) => !own.seen.has(JSON.stringify(key)))) {
        own.seen.add(JSON.stringify(key));
        const button = make("button", "data", asText(key) || '""');
        button.onclick = () => showKey(button, own.run, key);
        list.append(make("li", "", button));
      }
      if (cursor === "0" || own.seen.size >= goal) break;
    }
    list.append(...[...list.children].sort((a, b) => a.textContent.localeCompare(b.textContent, "en", { numeric: true })));
    byId("more").hidden = own.cursor === "0";
    const amount = `${own.seen.size} key${own.seen.size === 1 ? "" : "s"}${own.shard ? ` in shard ${own.shard}` : ""}`;
    byId("found").textContent = own.cursor === "0" ? amount : `${amount} so far`;
  } catch (error) {
    if (search === own) byId("found").textContent = error.message;
  }
}

export function clearKeys() {
  search = chosen = null;
  for (const id of ["keys", "value"]) byId(id).replaceChildren();
  byId("more").hidden = true;
}

function startSearch() {
  const { pattern, db } = byId("search").elements, path = `v1/commands?db=${db.valueAsNumber}`;
  clearKeys();
  const run = async (...args) => {
    const json = await api(path, args);
    own.shard = json.shard;
    return json.result;
  };
  const own = (search = { run, pattern: pattern.value || "*", cursor: "0", seen: new Set() });
  findMore();
}

/** List the first page of keys as soon as this node's group is available, unless a search was already started. */
export function showFirstKeys({ can_list_keys, outage }) {
  if (search) return;
  if (outage) fill(byId("found"), "Waiting for the cluster to become available.");
  else if (!can_list_keys) fill(byId("found"), "Requires permission to run SCAN.");
  else startSearch();
}

byId("more").onclick = findMore;
byId("search").onsubmit = (event) => {
  event.preventDefault();
  startSearch();
};
