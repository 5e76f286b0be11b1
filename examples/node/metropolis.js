// Follows a node's logs, through the Metropolis contract.
//
// A node is reached through the servers' relays. "trivet debug proxy" does that, and keeps
// the stream open when a server fails.
//
// Usage: trivet debug proxy --node NODE node.sock -- node metropolis.js node.sock
import grpc from '@grpc/grpc-js';
import { loadProto } from './trivet.js';

const [socket] = process.argv.slice(2);
const { NodeDebugService } = loadProto('metropolis/debugsvc/debug_service.proto').metropolis.proto.api;
const node = new NodeDebugService(`unix:${socket}`, grpc.credentials.createInsecure());

const logs = node.GetLogs({
  dn: 'root',
  filters: [{ withChildren: {} }],
  backlogMode: 'BACKLOG_COUNT',
  backlogCount: 10,
  streamMode: 'STREAM_UNBUFFERED',
});
for await (const { backlogEntries, streamEntries } of logs) {
  for (const { dn, leveled, raw } of [...backlogEntries, ...streamEntries]) {
    console.log(dn, leveled ? leveled.lines.join('\n') : raw.data);
  }
}
