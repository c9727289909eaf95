// Usage: node client.js ioredis|node-redis standalone|cluster PORT
// Runs a step for each number on standard input, and prints "ok" or the error.
const assert = require("node:assert");
const { EventEmitter, once } = require("node:events");
const readline = require("node:readline");

const [library, mode, port] = process.argv.slice(2);
const url = `redis://127.0.0.1:${port}`;
const isIoredis = library === "ioredis";
const RECORD = "return redis.call('RPUSH', KEYS[1], cjson.decode(ARGV[1]).number)";

async function connect(isCluster) {
  const report = (error) => console.error(String(error));
  if (isIoredis) {
    const Redis = require("ioredis");
    return (isCluster ? new Redis.Cluster([url]) : new Redis(url)).on("error", report);
  }
  const { createClient, createCluster } = require("redis");
  const defaults = { socket: { reconnectStrategy: false } };
  const client = isCluster ? createCluster({ rootNodes: [{ url }], defaults, minimizeConnections: true }) : createClient({ url });
  await client.on("error", report).connect();
  return client;
}

async function main() {
  let client = await connect(mode === "cluster");
  const messages = new EventEmitter();
  const channel = `room:${process.pid}`;
  if (mode === "standalone") {
    const subscriber = await connect(false);
    if (isIoredis) await subscriber.on("message", (_, text) => messages.emit(text)).subscribe(channel);
    else await subscriber.subscribe(channel, (text) => messages.emit(text));
  }

  async function step(number) {
    const job = JSON.stringify({ number });
    const queue = `{a}queue:${number}`;
    // Two copies are pushed, so that a pop does not block when the client repeats it.
    if (isIoredis) {
      await client.multi().rpush("{a}sent", number).rpush(queue, job, job).exec();
      assert.deepEqual(await client.blpop(queue, 60), [queue, job]);
      await client.eval(RECORD, 1, "{a}done", job);
    } else {
      await client.multi().rPush("{a}sent", number).rPush(queue, [job, job]).exec();
      assert.deepEqual(await client.blPop(queue, 60), { key: queue, element: job });
      await client.eval(RECORD, { keys: ["{a}done"], arguments: [job] });
    }
    if (mode === "standalone") await Promise.all([once(messages, number), client.publish(channel, number)]);
    return "ok";
  }

  for await (const number of readline.createInterface({ input: process.stdin })) {
    const outcome = await step(number).catch((error) => JSON.stringify(String(error)));
    // The cluster client of node-redis does not look for another master when its connection breaks.
    if (outcome !== "ok" && mode === "cluster" && !isIoredis) client = await connect(true);
    console.log(outcome);
  }
  process.exit();
}

main();
