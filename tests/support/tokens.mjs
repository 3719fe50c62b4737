// Reads requests from standard input, and answers each with one line.
// `PORT add TOKEN...` adds a job for each token, and delays every second one.
// `PORT run` runs all jobs unless the queue is paused, and prints their tokens.
// `PORT resume` resumes the queue.
import { createRequire } from 'node:module';
import { createInterface } from 'node:readline';

const { Queue, Worker } = createRequire(new URL('../../examples/bullmq/package.json', import.meta.url))('bullmq');

for await (const request of createInterface({ input: process.stdin })) {
  const [port, action, ...tokens] = request.split(' ');
  const connection = { host: '127.0.0.1', port: Number(port) };
  const queue = new Queue('mails', { connection });
  if (action === 'add') {
    await queue.addBulk(tokens.map((token, index) => ({ name: 'send', data: { token }, opts: { delay: index % 2 ? 0 : 86_400_000 } })));
  } else if (action === 'resume') {
    await queue.resume();
  } else if (!(await queue.isPaused())) {
    await queue.promoteJobs();
    const worker = new Worker('mails', async (job) => tokens.push(job.data.token), { connection });
    while (await queue.getJobCountByTypes('wait', 'active'));
    await worker.close();
  }
  await queue.close();
  console.log(tokens.join(' '));
}
