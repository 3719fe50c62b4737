// For Jest, and for Vitest with --globals: sturdis up --ephemeral -- npx jest
const { randomUUID } = require('node:crypto');
const { once } = require('node:events');
const { Queue, Worker } = require('bullmq');

const url = process.env.REDIS_URL;
if (!url) throw new Error('REDIS_URL is not set: run the tests with `sturdis up --ephemeral --`');

let queue, worker;

beforeEach(() => {
  const name = randomUUID(); // test files run in parallel, on one server
  const connection = { url, maxRetriesPerRequest: null };
  queue = new Queue(name, { connection });
  worker = new Worker(name, async (job) => job.data.number ** 2, { connection });
}, 30_000);

afterEach(async () => {
  await worker.close();
  await queue.close();
}, 30_000);

test('a job is processed', async () => {
  const [[, result]] = await Promise.all([
    once(worker, 'completed'),
    queue.add('square', { number: 7 }),
  ]);
  expect(result).toBe(49);
}, 30_000);
