// Adds jobs to a BullMQ queue and processes them. __init__.py describes the arguments and the output.
const { createInterface } = require("node:readline");
const { Queue, Worker } = require("bullmq");

const CONCURRENCY = 10;

const port = Number(process.argv[2]);
const connection = { host: "127.0.0.1", port };
const queue = new Queue("mail", { connection });
const worker = new Worker("mail", async () => ({ sent: true }), { connection, concurrency: CONCURRENCY });

// The completion callback of each pending job, keyed by job number.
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

async function runFor(pendingCount, seconds) {
  const end = performance.now() + seconds * 1000;
  const latencies = [];
  async function caller() {
    do {
      const began = performance.now();
      await runJob();
      latencies.push((performance.now() - began) / 1000);
    } while (performance.now() < end);
  }
  await Promise.all(Array.from({ length: pendingCount }, caller));
  return latencies;
}

createInterface({ input: process.stdin })
  .on("line", async (line) => console.log(JSON.stringify(await runFor(...line.split(" ").map(Number)))))
  .on("close", () => process.exit());
