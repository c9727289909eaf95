// Usage: node applications.js bullmq|socket.io|socket.io-streams
// Runs a step for each number on standard input, and prints "ok" or the error.
const assert = require("node:assert");
const { once } = require("node:events");
const fs = require("node:fs");
const http = require("node:http");
const readline = require("node:readline");
const Redis = require("ioredis");

const TIMEOUT_MS = 60000;
const connect = () => new Redis(process.env.APP_URL);
const record = (number) => fs.appendFileSync(process.env.APP_JOURNAL, `${number}\n`);

// All processes share one queue. Results arrive through its stream of events.
async function bullmq() {
  const { FlowProducer, Queue, QueueEvents, Worker } = require("bullmq");
  const options = { connection: { url: process.env.APP_URL } };
  async function work(job) {
    if (job.name === "parent") return Object.values(await job.getChildrenValues())[0];
    if (job.attemptsMade + 1 < job.opts.attempts) throw new Error("only the last attempt succeeds");
    await job.updateProgress(50);
    record(job.data.number);
    return 2 * job.data.number;
  }
  const queue = new Queue("jobs", options);
  const flows = new FlowProducer(options);
  const events = new QueueEvents("jobs", { ...options, lastEventId: "0" });
  for (const part of [queue, events, new Worker("jobs", work, options)]) {
    part.on("error", (error) => {
      console.error(error);
      process.exit(1);
    });
  }
  const kinds = [{}, { delay: 10 }, { priority: 3 }, { attempts: 2, backoff: 5 }];
  return async (number) => {
    const children = [{ name: "child", queueName: "jobs", data: { number } }];
    const job = number % 5
      ? await queue.add("double", { number }, kinds[number % kinds.length])
      : (await flows.add({ name: "parent", queueName: "jobs", children })).job;
    assert.equal(await job.waitUntilFinished(events, TIMEOUT_MS), 2 * number);
  };
}

// One server sends to a browser of another server, and gets its answer.
async function socketIo(makeAdapter) {
  const { Server } = require("socket.io");
  const listener = http.createServer().listen(0, "127.0.0.1");
  await once(listener, "listening");
  const near = new Server(listener, { adapter: makeAdapter() });
  const far = new Server({ adapter: makeAdapter() });
  near.on("connection", (socket) => socket.on("answer", (number) => near.serverSideEmit(`${socket.id}:${number}`)));
  const browser = require("socket.io-client").io(`http://127.0.0.1:${listener.address().port}`);
  await once(browser, "connect");
  // The adapters do not tell when they have subscribed.
  const greetings = setInterval(() => far.to(browser.id).emit("hello"), 50);
  browser.on("hello", () => browser.emit("answer", "hello"));
  await once(far.sockets, `${browser.id}:hello`);
  clearInterval(greetings);
  browser.on("question", (number) => {
    record(number);
    browser.emit("answer", number);
  });
  return async (number) => {
    far.to(browser.id).emit("question", number);
    await once(far.sockets, `${browser.id}:${number}`, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  };
}

const APPLICATIONS = {
  bullmq,
  "socket.io": () => socketIo(() => require("@socket.io/redis-adapter").createAdapter(connect(), connect())),
  "socket.io-streams": () => socketIo(() => require("@socket.io/redis-streams-adapter").createAdapter(connect())),
};

async function main() {
  const step = await APPLICATIONS[process.argv[2]]();
  for await (const line of readline.createInterface({ input: process.stdin })) {
    console.log(await step(Number(line)).then(() => "ok", (error) => JSON.stringify(String(error))));
  }
  process.exit();
}

main();
