// Runs jobs whose attempts end as planned: `node attempts.mjs PORT PACKAGE PLANS`.
// PLANS is JSON, with the outcomes of each job's attempts. Each attempt takes at least 20 ms.
import { createRequire } from 'node:module';
import { setTimeout as sleep } from 'node:timers/promises';

const [port, name, json] = process.argv.slice(2);
const require = createRequire(new URL('../bullmq/package.json', import.meta.url));
const { DelayedError, Queue, Worker } = require(name);
const connection = { host: '127.0.0.1', port: Number(port) };
const plans = JSON.parse(json);
const queue = new Queue('mails', { connection });
const client = new (require('ioredis'))(connection);

for (const [index, plan] of plans.entries()) {
  const attempts = plan.at(-1) === 'failed' ? plan.length : 100;
  await queue.add('mail', { index }, { attempts, backoff: index % 2 ? 10 : undefined });
  // What a worker before BullMQ 5 leaves if the reply to its blocking read is lost.
  if (plan[0] === 'never_started') {
    plan.shift();
    await client.lpush(queue.toKey('active'), await client.lpop(queue.toKey('wait')));
  }
}

async function run(job, token) {
  const outcome = plans[job.data.index].shift();
  await sleep(20);
  if (outcome === 'completed') return;
  if (outcome === 'stalled') {
    await client.del(`${queue.toKey(job.id)}:lock`);
    await new Promise(() => {});
  }
  if (outcome === 'postponed') {
    await job.moveToDelayed(Date.now() + 10, token);
    throw new DelayedError();
  }
  throw new Error('no answer');
}

new Worker('mails', run, { connection, concurrency: 50, stalledInterval: 1000, lockDuration: 600_000 });
while ((await queue.getJobCountByTypes('completed', 'failed')) < plans.length) await sleep(20);
process.exit(0);
