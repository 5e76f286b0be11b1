// Rewrites launch configurations so that their programs start through "trivet exec".
// This file does not use the editor's API.
'use strict';

const fs = require('node:fs');
const path = require('node:path');

/** Returns the absolute path of a program, or undefined if PATH does not have it. */
function findProgram(name, searchPath = process.env.PATH ?? '') {
  const suffixes = process.platform === 'win32' ? ['.exe', '.cmd', ''] : [''];
  const files = path.isAbsolute(name) ? [name] : searchPath.split(path.delimiter).map((dir) => path.join(dir, name));
  return files
    .flatMap((file) => suffixes.map((suffix) => file + suffix))
    .find((file) => path.isAbsolute(file) && fs.existsSync(file) && fs.statSync(file).isFile());
}

/** Like Node's debugger, falls back to node_modules/.bin for a runtime such as tsx or nodemon. */
function findRuntime(config) {
  const name = config.runtimeExecutable || 'node';
  if (!config.cwd || findProgram(name, config.env?.PATH ?? undefined)) {
    return name;
  }
  const dirs = [];
  for (let dir = config.cwd; dir !== path.dirname(dir); dir = path.dirname(dir)) {
    dirs.push(path.join(dir, 'node_modules', '.bin'));
  }
  return findProgram(name, dirs.join(path.delimiter)) ?? name;
}

function quote(arg) {
  return `'${arg.replaceAll("'", "'\\''")}'`;
}

/**
 * Returns a copy of config that runs in a session, or undefined if there is no such form.
 * The language's extension must have resolved config already. trivet is the path of the
 * CLI, and selector holds the arguments that choose the session.
 */
function wrap(config, trivet, selector) {
  // sudo does not work in a session.
  if (config.request !== 'launch' || config.sudo || config.asRoot) {
    return undefined;
  }
  const exec = ['exec', ...selector, '--'];
  switch (config.type) {
    case 'node':
    case 'pwa-node': {
      // The debugger would put this flag of Node's first, where trivet would get it.
      const flags = config.experimentalNetworking === 'on' ? ['--experimental-network-inspection'] : [];
      const runtimeArgs = [...exec, findRuntime(config), ...flags, ...(config.runtimeArgs ?? [])];
      return { ...config, runtimeExecutable: trivet, runtimeArgs, experimentalNetworking: 'off' };
    }
    case 'node-terminal':
      // The command is typed into a shell, and on Windows we cannot tell how that one quotes.
      if (!config.command || process.platform === 'win32') {
        return undefined;
      }
      return { ...config, command: [trivet, ...exec, process.env.SHELL || 'sh', '-c', config.command].map(quote).join(' ') };
    case 'debugpy':
    case 'python': {
      if (!config.python) {
        return undefined;
      }
      // debugpy's adapter and launcher stay outside. The launcher runs python with pythonArgs.
      const python = [config.python].flat();
      const pythonArgs = [...exec, ...python, ...(config.pythonArgs ?? [])];
      return { ...config, python: trivet, pythonArgs, debugLauncherPython: config.debugLauncherPython ?? python[0] };
    }
    case 'go': {
      const startsDelve = config.debugAdapter === 'dlv-dap' && !config.port && !config.debugServer;
      if (!startsDelve) {
        return undefined;
      }
      // The Go extension runs dlvToolPath with "dap" and dlvFlags. "trivet dap" is exec under that name.
      const dlvFlags = [...selector, '--', config.dlvToolPath ?? 'dlv', 'dap', ...(config.dlvFlags ?? [])];
      return { ...config, dlvToolPath: trivet, dlvFlags };
    }
    default:
      return undefined;
  }
}

/** Reports whether a debugger made config to follow a process that its program has started. */
function isChild(config) {
  return '__pendingTargetId' in config || 'subProcessId' in config;
}

module.exports = { findProgram, isChild, wrap };
