// Adds jobs to a BullMQ queue and processes them. __init__.py describes the arguments and the output.
const { once } = require("node:events");
const { Queue, Worker } = require("bullmq");

const PENDING_JOBS = 50;
const CONCURRENCY = 10;

const [port, warmUpSeconds, seconds] = process.argv.slice(2).map(Number);
const connection = { host: "127.0.0.1", port };
const queue = new Queue("mail", { connection });
const worker = new Worker("mail", async () => ({ sent: true }), { connection, concurrency: CONCURRENCY });

// By the number of a pending job: the function that reports its end.
const pending = new Map();
let jobsCount = 0;
worker.on("completed", (job) => pending.get(job.data.number)?.());

async function runJob() {
  const number = jobsCount++;
  const completed = new Promise((resolve) => pending.set(number, resolve));
  const data = { number, to: `user${number}@example.com`, subject: "Welcome" };
  await queue.add("send", data, { attempts: 3, removeOnComplete: 100 });
  await completed;
  pending.delete(number);
}

async function runFor(seconds) {
  const end = performance.now() + seconds * 1000;
  const latencies = [];
  async function caller() {
    do {
      const began = performance.now();
      await runJob();
      latencies.push((performance.now() - began) / 1000);
    } while (performance.now() < end);
  }
  await Promise.all(Array.from({ length: PENDING_JOBS }, caller));
  return latencies;
}

async function main() {
  await runJob();
  await runFor(warmUpSeconds);
  console.log("warm");
  await once(process.stdin, "data");
  console.log(JSON.stringify(await runFor(seconds)));
}

main();
