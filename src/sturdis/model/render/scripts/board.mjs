// bull-board for the queues of one server: `node board.mjs FOLDER`, where FOLDER has @bull-board/express
// and bullmq in its node_modules. STURDIS_BOARD says what to serve, or else the first line of input, with
// which it then ends. It prints its port when it serves.

import { createHash, timingSafeEqual } from 'node:crypto';
import { readFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { join, resolve } from 'node:path';
import { createInterface } from 'node:readline';
import { setTimeout as pause } from 'node:timers/promises';

const SEARCH_EVERY = 30_000; // ms between two searches for new queues
const REST = 20; // a pause lasts at least so many times as long as the search before it

const modules = createRequire(join(resolve(process.argv[2]), 'package.json'));
const ofBoard = createRequire(modules.resolve('@bull-board/express'));
const { createBullBoard } = ofBoard('@bull-board/api');
const { BullMQAdapter } = ofBoard('@bull-board/api/bullMQAdapter');
const { ExpressAdapter } = ofBoard('@bull-board/express');
const express = ofBoard('express');
const { Queue } = modules('bullmq');
const { Cluster, Redis } = createRequire(modules.resolve('bullmq'))('ioredis');

process.on('SIGTERM', () => process.exit());
const settings = process.env.STURDIS_BOARD ?? (await firstLine());
const { redis, nodes, host, port, path, writes, passwords } = JSON.parse(settings);

async function firstLine() {
  const input = createInterface({ input: process.stdin });
  input.on('close', () => process.exit());
  return new Promise((resolve) => input.once('line', resolve));
}

// Returns a password that is kept in the folder `passwords`; it may change while the page is served.
function password(name) {
  return readFileSync(join(passwords, name), 'utf8');
}

function digest(text) {
  return createHash('sha256').update(text).digest();
}

// Lets in who knows the password, by any user name, and no other site in the name of a user.
function guard(request, response, next) {
  const credentials = request.get('authorization')?.match(/^Basic (.+)$/i)?.[1] ?? '';
  const given = Buffer.from(credentials, 'base64').toString().replace(/^[^:]*:/, '');
  const wanted = password('page').trimEnd(); // nobody can type a trailing newline
  if (!wanted || !timingSafeEqual(digest(given), digest(wanted))) {
    response.set('WWW-Authenticate', 'Basic realm="bull-board", charset="UTF-8"').sendStatus(401);
  } else if (request.method !== 'GET' && request.get('sec-fetch-site') === 'cross-site') {
    response.sendStatus(403);
  } else next();
}

const serverAdapter = new ExpressAdapter();
serverAdapter.setBasePath(path);
const board = createBullBoard({ queues: [], serverAdapter });
const app = express();
app.disable('x-powered-by');
if (passwords) {
  app.get('/healthz', (_request, response) => response.send('ok'));
  app.use(guard);
  if (path) app.get('/', (_request, response) => response.redirect(`${path}/`));
}
app.use(path || '/', serverAdapter.getRouter()); // without a password all else is not found: the path is a secret
const server = app.listen(port, host, (error) => {
  if (error) throw error;
  process.stdout.write(`${server.address().port}\n`);
});

// One connection for all queues, since a server may have thousands.
const options = {
  ...redis,
  ...(redis.hasPassword && { password: password('redis') }),
  maxRetriesPerRequest: 1,
};
const connection = nodes ? new Cluster(nodes, { redisOptions: options }) : new Redis(options);
connection.on('error', ({ message }) => {
  if (!passwords || !message.startsWith('WRONGPASS')) return;
  console.error(message); // not the whole error, which has the password
  process.exit(1); // the next start reads the new one
});
// ioredis gives up for good if it hears of a failover while it is asking a sentinel for the master.
if (redis.sentinels) connection.on('end', () => setTimeout(() => connection.connect().catch(() => {}), 100));
connection.setMaxListeners(0);
const adapters = new Map();

function adapter(base) {
  const [, prefix, name] = base.match(/^(.+):(.+)$/s);
  // a Queue would write its release into `meta`, and hide that of the application
  const queue = new Queue(name, { connection, prefix, skipMetasUpdate: true });
  queue.on('error', () => {});
  const displayName = prefix === 'bull' ? name : base;
  return new BullMQAdapter(queue, { readOnlyMode: !writes, prefix: `${prefix}:`, displayName });
}

// BullMQ writes its settings into the `meta` of each queue; other programs have keys of that name too.
async function scanQueues(node, found) {
  let cursor = '0';
  do {
    const [next, keys] = await node.scan(cursor, 'MATCH', '*:*:meta', 'COUNT', 1000);
    const asked = keys.map((key) => ['hmget', key, 'version', 'opts.maxLenEvents']);
    const replies = asked.length ? await node.pipeline(asked).exec() : [];
    replies.forEach(([error, fields], index) => {
      const base = keys[index].slice(0, -':meta'.length);
      const isQueue = !error && (fields[0]?.startsWith('bullmq') || fields[1]);
      if (isQueue && !base.startsWith('sturdis:verify:')) found.add(base);
    });
    cursor = next;
  } while (cursor !== '0');
}

async function findQueues() {
  const found = new Set();
  if (nodes) await connection.ping(); // a Redis Cluster knows its masters once it answers
  for (const node of nodes ? connection.nodes('master') : [connection]) await scanQueues(node, found);
  for (const base of adapters.keys()) if (!found.has(base)) adapters.delete(base);
  for (const base of found) if (!adapters.has(base)) adapters.set(base, adapter(base));
  board.replaceQueues([...adapters.values()]);
}

for (;;) {
  const began = Date.now();
  const rest = await findQueues().then(
    () => SEARCH_EVERY,
    () => 1000, // the server is away
  );
  await pause(Math.max(rest, REST * (Date.now() - began)));
}
