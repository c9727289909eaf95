// Usage: node bulk_add.js PORT COUNT
// A child process adds COUNT BullMQ jobs in one call, while a worker of another queue holds a job and renews its lock.
// Prints how often that job ran, the worker's errors up to its close, and the number of added jobs at each renewal.
const { fork } = require("node:child_process");
const { once } = require("node:events");
const { Queue, Worker } = require("bullmq");
const { Redis } = require("ioredis");

const connection = { host: "127.0.0.1", port: Number(process.argv[2]) };

async function add() {
  const jobs = Array.from({ length: Number(process.argv[3]) }, (_, number) => ({ name: "job", data: { number } }));
  await new Queue("bulk", { connection }).addBulk(jobs);
  process.exit();
}

async function main() {
  const client = new Redis(connection);
  const result = { runs: 0, errors: [], added: [] };
  const work = async (job, token) => {
    result.runs++;
    const child = fork(__filename, process.argv.slice(2));
    for (let hasEnded = false; !hasEnded; ) {
      hasEnded = child.exitCode !== null;
      if (!(await job.extendLock(token, 30000))) result.errors.push("the lock is lost");
      result.added.push(await client.llen("bull:bulk:wait"));
    }
  };
  const worker = new Worker("other", work, { connection });
  worker.on("error", (error) => result.errors.push(error.message));
  await Promise.all([once(worker, "completed"), new Queue("other", { connection }).add("job", {})]);
  while (!(await client.info("clients")).includes("blocked_clients:1"));
  await worker.close();
  while (!(await client.info("clients")).includes("blocked_clients:0"));
  process.stdout.write(JSON.stringify(result), () => process.exit());
}

process.send ? add() : main();
