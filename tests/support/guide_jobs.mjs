// Adds the jobs that the guides show to the Redis at REDIS_URL.
//
//   node guide_jobs.mjs waiting [PREFIX]    three jobs that have waited for ten minutes
//   node guide_jobs.mjs mixed               failed, completed, waiting and delayed jobs
//   node guide_jobs.mjs history             three jobs that ran and were removed

import { createRequire } from 'node:module';

const require = createRequire(new URL('../../examples/bullmq/', import.meta.url));
const { Queue, Worker } = require('bullmq');

const [scenario, prefix = 'bull'] = process.argv.slice(2);
const options = { prefix, connection: { url: process.env.REDIS_URL, maxRetriesPerRequest: null } };
const queue = new Queue('mails', options);
const add = (name, id, jobOptions) => queue.add(name, { user: { id } }, jobOptions);

const scenarios = {
  async waiting() {
    for (const id of [1, 2, 3]) await add('welcome', id, { timestamp: Date.now() - 600_000 });
  },
  async mixed() {
    const worker = new Worker('mails', null, options);
    const errors = [...Array(3).fill('SMTP server timed out'), 'User 17 not found', 'User 18 not found'];
    for (const [index, error] of [...errors, null, null].entries()) {
      await add('welcome', 14 + index);
      const job = await worker.getNextJob('token');
      if (error) await job.moveToFailed(new Error(error), 'token', false);
      else await job.moveToCompleted('sent', 'token', false);
    }
    await worker.close();
    for (const id of [42, 43]) await add('newsletter', id);
    await add('reminder', 42, { delay: 86_400_000 });
  },
  async history() {
    const worker = new Worker('mails', null, options);
    for (const number of [1186, 1187, 1188]) {
      await queue.add('welcome', { order: `order-${number}` }, { attempts: 2, removeOnComplete: true });
      const isSent = number !== 1187;
      if (!isSent) await (await worker.getNextJob('token')).moveToFailed(new Error('SMTP server timed out'), 'token', false);
      await (await worker.getNextJob('token')).moveToCompleted({ sent: isSent }, 'token', false);
    }
    await worker.close();
  },
};

await scenarios[scenario]();
await queue.close();
