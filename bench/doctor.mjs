// Runs generated queues until it is killed. Arguments: the port, and the queues as JSON.
import { createRequire } from "node:module";

const require = createRequire(new URL("../tests/bullmq/package.json", import.meta.url));
const { Queue, Worker, DelayedError } = require("bullmq");
const Bull = require("bull-4");

const connection = { host: "127.0.0.1", port: Number(process.argv[2]) };
const startedAt = Date.now();
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

function open(plan) {
  const processor = async (job, token) => {
    await sleep(plan.run_ms);
    if ((job.data.polls ?? 0) < plan.polls) {
      await job.updateData({ ...job.data, polls: (job.data.polls ?? 0) + 1 });
      await job.moveToDelayed(Date.now() + 500, token);
      throw new DelayedError();
    }
    const seconds = (Date.now() - startedAt) / 1000;
    if (Math.random() < (seconds > plan.outage_at ? 1 : plan.failure_share)) throw new Error("no");
  };
  if (plan.is_bull) {
    const queue = new Bull(plan.name, { redis: connection });
    queue.process("job", plan.concurrency, (job) => processor(job));
    return queue;
  }
  const { concurrency } = plan;
  if (concurrency) new Worker(plan.name, processor, { connection, concurrency });
  return new Queue(plan.name, { connection });
}

async function run(plan) {
  const queue = open(plan);
  let serial = 0;
  const add = (count, options = {}) => {
    const build = () => {
      const n = serial++;
      const id = plan.has_custom_ids ? { jobId: `order-${n}` } : {};
      return { name: "job", data: { n }, opts: { ...plan.options, ...id, ...options } };
    };
    return queue.addBulk(Array.from({ length: count }, build));
  };
  await add(plan.first_jobs);
  await add(plan.prioritized_jobs, { priority: 1 });
  if (plan.prioritized_jobs) {
    // Each job adds the next, so that the wait list is short but never empty.
    new Worker(plan.name, () => add(1).then(() => sleep(200)), { connection });
  }
  if (plan.batch_jobs) setInterval(add, 1000 * plan.batch_seconds, plan.batch_jobs);
}

await Promise.all(JSON.parse(process.argv[3]).map(run));
console.log("ready");
