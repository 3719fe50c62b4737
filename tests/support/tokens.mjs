// `node tokens.mjs PORT add TOKEN...` adds a job for each token, and delays every second one.
// `node tokens.mjs PORT run` runs all jobs, and prints their tokens.
import { createRequire } from 'node:module';

const { Queue, Worker } = createRequire(new URL('../../examples/bullmq/package.json', import.meta.url))('bullmq');
const [port, action, ...tokens] = process.argv.slice(2);
const connection = { host: '127.0.0.1', port: Number(port) };
const queue = new Queue('mails', { connection });

if (action === 'add') {
  await queue.addBulk(tokens.map((token, index) => ({ name: 'send', data: { token }, opts: { delay: index % 2 ? 0 : 86_400_000 } })));
} else {
  await queue.promoteJobs();
  const worker = new Worker('mails', async (job) => console.log(job.data.token), { connection });
  while (await queue.getJobCountByTypes('wait', 'active'));
  await worker.close();
}
await queue.close();
