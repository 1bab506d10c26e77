// Increments a counter exactly COUNT times, even if nodes fail in the meantime.
//
//     coterie keyspace create counters --mode strong
//     node counter.mjs COUNT NODE...

import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

/** Returns a UUIDv7: the time in milliseconds, followed by the end of a random UUID. */
function newKey() {
  const time = Date.now().toString(16).padStart(12, "0");
  return `${time.slice(0, 8)}-${time.slice(8)}-7${randomUUID().slice(15)}`;
}

/** Makes one attempt. After an error, `retry` reports whether another one may succeed. */
async function post(url, key) {
  const controller = new AbortController();
  const timer = setTimeout(() => controller.abort(), 5000);
  try {
    const headers = { "Idempotency-Key": key };
    const response = await fetch(url, { method: "POST", headers, signal: controller.signal });
    const body = await response.json();
    if (response.ok) return { value: body.value };
    const { status } = response;
    const retry = status >= 500 || status === 429 || body.code === "transaction_conflict";
    return { error: new Error(`${body.code}: ${body.error}`), retry };
  } catch (error) {
    return { error, retry: true };
  } finally {
    clearTimeout(timer);
  }
}

/** Tries the nodes in turn for up to a minute. All attempts have the same key. */
async function write(nodes, path) {
  const key = newKey();
  const deadline = Date.now() + 60_000;
  for (let attempt = 0; ; attempt++) {
    const node = nodes[attempt % nodes.length];
    const { value, error, retry } = await post(`http://${node}${path}`, key);
    if (!error) return value;
    if (!retry || Date.now() > deadline) throw error;
    await sleep(attempt * 50);
  }
}

const [count, ...nodes] = process.argv.slice(2);
if (nodes.length === 0 || !/^\d+$/.test(count)) throw new Error("usage: counter.mjs COUNT NODE...");
for (let i = 0; i < Number(count); i++) {
  console.log(await write(nodes, "/v1/kv/counters/visits?op=increment"));
}
