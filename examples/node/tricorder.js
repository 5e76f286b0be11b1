// Prints the modules that the servers ask a node to run, through the Tricorder contract.
//
// An agent would load each module and reply with { moduleId, state: 'SUCCEEDED' } or 'FAILED'.
// This client leaves that to the node, whose certificate it borrows.
//
// Usage: node tricorder.js NODE CREDENTIALS_DIRECTORY
import { randomUUID } from 'node:crypto';
import { connect, loadContext, loadProto, watch } from './trivet.js';

const [nodeName, credentials] = process.argv.slice(2);
const { ModuleDeployer } = loadProto('tricorder/deployersvc/deployer_service.proto').tricorder.deployer.servicepb;
const deployer = connect(ModuleDeployer, { ...loadContext(), credentials });
const agent = { id: randomUUID(), nodeName };

// Every stream starts with all modules of the node, so a failover loses none.
function open() {
  const stream = deployer.DeployModule();
  stream.write({ agent }, () => console.log(`watching the modules of ${nodeName}`));
  return stream;
}

await watch(open, (request) => console.log(request.deploy, request.moduleId));
