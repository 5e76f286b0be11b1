// "chat.mjs serve" is a chat server with long polls, and "chat.mjs read" has some of its readers.
// Neither the path nor the status of a poll tells that it is one.
import { EventEmitter, once } from "node:events";
import { createServer } from "node:http";

const pollTimeoutMs = 20_000;
const readers = 3;

function serve() {
  const room = new EventEmitter();
  let last = 0;
  createServer(async (request, response) => {
    const after = new URL(request.url, "http://chat").searchParams.get("after");
    if (request.method === "POST") {
      room.emit("message", ++last);
      response.statusCode = 201;
    } else if (after !== null && Number(after) >= last) {
      // The timeout is no error: the reader gets the old number, and asks again.
      await once(room, "message", { signal: AbortSignal.timeout(pollTimeoutMs) }).catch(() => {});
    }
    response.end(JSON.stringify({ last }));
  }).listen(3000);
}

// read exits on any error.
async function read() {
  for (let last = 0; ; ) {
    const start = Date.now();
    const response = await fetch(`http://nginx/messages?after=${last}`);
    ({ last } = await response.json());
    console.log(`ok ${Date.now() - start}ms`);
  }
}

if (process.argv[2] === "serve") serve();
else await Promise.all(Array.from({ length: readers }, read));
