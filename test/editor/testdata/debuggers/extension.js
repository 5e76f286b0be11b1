// Stands in for the Go and Python extensions. It sets the fields that they set, and starts the
// real debug adapters with the arguments that they pass.
'use strict';

const { spawn } = require('node:child_process');
const readline = require('node:readline');
const vscode = require('vscode');

function register(type, resolve, start) {
  vscode.debug.registerDebugConfigurationProvider(type, { resolveDebugConfigurationWithSubstitutedVariables: (_, config) => resolve(config) });
  vscode.debug.registerDebugAdapterDescriptorFactory(type, { createDebugAdapterDescriptor: (session) => start(session.configuration) });
}

let port = 2345;

async function startDelve(config) {
  const args = ['dap', ...config.dlvFlags, `--listen=127.0.0.1:${++port}`, '--log-dest=3'];
  const dlv = spawn(config.dlvToolPath, args, { cwd: config.__buildDir, env: { ...process.env, ...config.env }, stdio: ['pipe', 'pipe', 'pipe', 'pipe'] });
  dlv.stderr.on('data', (text) => vscode.window.showErrorMessage(String(text)));
  for await (const line of readline.createInterface(dlv.stdout)) {
    if (line.startsWith('DAP server listening at:')) {
      return new vscode.DebugAdapterServer(port, '127.0.0.1');
    }
  }
  throw new Error('Delve did not announce its port');
}

exports.activate = () => {
  register('go',
    (config) => ({ ...config, debugAdapter: 'dlv-dap', dlvToolPath: 'dlv', dlvFlags: ['--check-go-version=false'], __buildDir: config.program, program: '.' }),
    startDelve);
  register('debugpy',
    (config) => ({ console: 'integratedTerminal', debugAdapterPython: config.python, debugLauncherPython: config.python, ...config }),
    (config) => new vscode.DebugAdapterExecutable(config.debugAdapterPython, ['-m', 'debugpy.adapter']));
};
