// Workers of several releases on one server, for test_doctor_workers.py: `node workers.mjs PORT`.
// Says "ready" when all have started, and "parked" when the defective one has given up its connection.
import { createRequire } from 'node:module';

const port = Number(process.argv[2]);
const connection = { host: '127.0.0.1', port, maxRetriesPerRequest: null, retryStrategy: () => 1000 };
const now = createRequire(new URL('../../examples/bullmq/package.json', import.meta.url))('bullmq');
const older = createRequire(new URL('../bullmq/package.json', import.meta.url));
const defective = older('bullmq');
const quiet = (emitter) => emitter.on('error', () => {}) && emitter;
const forever = () => new Promise(() => {});

async function serve({ Queue, Worker }, name, work, options = {}, jobs = 0) {
  const queue = quiet(new Queue(name, { connection }));
  await queue.addBulk(Array.from({ length: jobs }, () => ({ name: 'job', data: {} })));
  const worker = quiet(new Worker(name, work, { connection, ...options }));
  await worker.waitUntilReady();
  return { queue, worker };
}

// ill, or held back
const slowly = { ...connection, retryStrategy: () => 8000 }; // is not connecting when it gives up, after 2 s
const often = { drainDelay: 1, stalledInterval: 15000 };
const stuck = await serve(defective, 'stuck', async () => {}, { connection: slowly, ...often });
stuck.worker.on('ioredis:close', () => setTimeout(() => console.log('parked'), 5000));
const { queue: paused } = await serve(now, 'paused', async () => {});
await paused.pause();
await paused.add('job', {});
const fail = async () => { throw new Error('no route to the printer'); };
await serve(now, 'failing', fail, {}, 50);
await serve(now, 'busy', forever, { lockDuration: 600000 }, 3); // also if this machine stands still
const limiter = { max: 1, duration: 300000 };
await serve(now, 'limited', async () => {}, { limiter }, 3);

// healthy
await serve(now, 'idle', async () => {}, {}, 5);
const briefly = () => new Promise((done) => setTimeout(done, 20));
const { queue: flowing } = await serve(now, 'flowing', briefly, { concurrency: 10 });
const some = new (older('bull'))('bull-3', { redis: { host: '127.0.0.1', port } });
quiet(some).process(async () => {});
// Bull fetches a job and locks it in two steps. Killing the server between them would stall the job.
for (let job = 0; job < 5; job += 1) {
  const completed = new Promise((done) => some.once('completed', done));
  await some.add({});
  await completed;
}
const flow = async () => { // never more than a few jobs, also while the worker reconnects
  if ((await flowing.getWaitingCount()) < 5) await flowing.add('job', {});
};
(async () => { for (;;) await flow().catch(() => {}).then(briefly); })();

process.stdin.on('data', async (name) => { // a worker that starts later
  await quiet(new now.Worker(String(name), async () => {}, { connection })).waitUntilReady();
  console.log('started');
});
console.log('ready');
