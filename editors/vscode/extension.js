// The VS Code extension. Each workspace folder can have a workload. Its session is an ordinary
// "trivet run --detach" in that folder, so terminals share it, and it outlives the window.
'use strict';

const { execFile } = require('node:child_process');
const fs = require('node:fs');
const path = require('node:path');
const vscode = require('vscode');
const { findProgram, isChild, wrap } = require('./launch');

/**
 * A Choice is a folder's workload.
 * @typedef {object} Choice
 * @property {string} workload
 * @property {string} kind
 * @property {string} namespace
 * @property {string} [port] LOCAL:REMOTE, if the program receives the user's requests
 * @property {number} [pid] the process that holds the session, until it is seen to have ended
 */

const pollMilliseconds = 1000;

/** @type {vscode.Memento} Holds each Choice under the URI of its folder. */
let choices;
/** @type {vscode.StatusBarItem} */
let statusBar;
/** The starts in progress by folder URI. The members of a compound launch share one. */
const starting = new Map();
/** The names of the launch configurations that the user has allowed outside the session. */
const allowedOutside = new Set();

const listFolders = () => vscode.workspace.workspaceFolders ?? [];
const getChoice = (folder) => folder && choices.get(folder.uri.toString());
const select = (choice) => [choice.workload, '-n', choice.namespace];
const describe = (choice) => `${choice.namespace}/${choice.workload}`;

async function setChoice(folder, choice) {
  await choices.update(folder.uri.toString(), choice);
  render();
}

function findTrivet() {
  const name = vscode.workspace.getConfiguration('trivet').get('path');
  const found = findProgram(name);
  if (!found) {
    const where = vscode.env.remoteName ? 'the remote machine that has this folder' : 'this machine';
    throw new Error(`Cannot find "${name}". Install trivet on ${where}, or change the setting trivet.path.`);
  }
  return found;
}

/** Runs the CLI and returns its JSON result, or throws its error with the hint. */
function query(folder, args) {
  const trivet = findTrivet();
  return new Promise((resolve, reject) => {
    const options = { cwd: folder.uri.fsPath, maxBuffer: 64 << 20 };
    execFile(trivet, [...args, '-o', 'json'], options, (failure, stdout, stderr) => {
      // "trivet status" has a result even if it fails because of a finding.
      const result = parse(stdout);
      if (result && !result.error) {
        resolve(result);
        return;
      }
      const error = result?.error ?? stderr.split('\n').map(parse).find((line) => line?.error)?.error;
      const text = error ? [error.message, error.hint].filter(Boolean).join('. Hint: ') : stderr.trim();
      reject(new Error(text || failure?.message || `${trivet} printed no JSON`));
    }).stdin.end();
  });
}

function parse(text) {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}

/**
 * Runs the CLI in a terminal and returns its exit code. There it can print its report, ask
 * whether to trust trivet.yaml, and ask for sudo's password.
 */
function runInTerminal(folder, name, args) {
  const execution = new vscode.ProcessExecution(findTrivet(), args, { cwd: folder.uri.fsPath });
  const task = new vscode.Task({ type: 'trivet', name }, folder, name, 'trivet', execution, []);
  task.presentationOptions = { clear: true, showReuseMessage: false };
  return new Promise((resolve, reject) => {
    const listener = vscode.tasks.onDidEndTaskProcess(({ execution: { task: ended }, exitCode }) => {
      if (ended.name === name && ended.scope?.index === folder.index) {
        listener.dispose();
        resolve(exitCode);
      }
    });
    vscode.tasks.executeTask(task).then(undefined, (error) => {
      listener.dispose();
      reject(error);
    });
  });
}

function isRunning(choice) {
  try {
    return Boolean(choice?.pid) && process.kill(choice.pid, 0);
  } catch {
    return false;
  }
}

/** Returns the process ID of the session that "trivet exec" would choose in folder, if any. */
async function findSession(folder, choice) {
  const dir = fs.realpathSync(folder.uri.fsPath);
  const { sessions } = await query(folder, ['status', '-n', choice.namespace]);
  return sessions
    .filter((s) => s.log && s.namespace === choice.namespace && s.workloads[0] === choice.workload && path.relative(s.dir, dir) === '')
    .sort((a, b) => Date.parse(b.started) - Date.parse(a.started))[0]?.pid;
}

/** Starts the session of a folder's choice unless it is running. */
async function ensureSession(folder) {
  const key = folder.uri.toString();
  if (!starting.has(key) && !isRunning(getChoice(folder))) {
    starting.set(key, start(folder, getChoice(folder)).finally(() => {
      starting.delete(key);
      render();
    }));
    render();
  }
  await starting.get(key);
}

async function start(folder, choice) {
  const port = choice.port ? ['-p', choice.port] : [];
  const args = ['run', `${choice.kind.toLowerCase()}/${choice.workload}`, '-n', choice.namespace, ...port, '--detach'];
  const pid = (await runInTerminal(folder, `run ${choice.workload}`, args)) === 0 && (await findSession(folder, choice));
  if (!pid) {
    throw new Error(`The session of ${describe(choice)} did not start. The terminal shows why.`);
  }
  await setChoice(folder, { ...choice, pid });
}

async function stop(folder) {
  await starting.get(folder.uri.toString())?.catch(() => {}); // its caller reports the error
  const choice = getChoice(folder);
  // Without a session, the command would remove the user's intercepts on other machines.
  if (isRunning(choice)) {
    await query(folder, ['stop', ...select(choice)]);
  }
  allowedOutside.clear();
  await setChoice(folder, undefined);
}

/** Forgets the sessions that have ended, before another process gets the same ID. */
function poll() {
  for (const folder of listFolders()) {
    const choice = getChoice(folder);
    if (choice?.pid && !isRunning(choice)) {
      setChoice(folder, { ...choice, pid: undefined });
    }
  }
}

/** Checks a process ID from an earlier window, which may even be from before a reboot. */
async function verify(folder) {
  const choice = getChoice(folder);
  // If the cluster does not answer, the live process is the best evidence.
  const pid = isRunning(choice) && (await findSession(folder, choice).catch(() => choice.pid));
  if (choice?.pid && pid !== choice.pid && getChoice(folder)?.pid === choice.pid) {
    await setChoice(folder, { ...choice, pid: undefined });
  }
}

function render() {
  const labels = [];
  const tips = [];
  let ended = false;
  for (const folder of listFolders().filter(getChoice)) {
    const choice = getChoice(folder);
    const label = describe(choice) + (choice.port ? ` → :${choice.port.split(':')[0]}` : '');
    if (starting.has(folder.uri.toString())) {
      labels.push(`${label} $(loading~spin)`);
    } else if (isRunning(choice)) {
      labels.push(label);
      tips.push(`Programs that you debug in ${folder.name} run as if in a pod of ${describe(choice)}.`);
    } else {
      ended = true;
      labels.push(`${label} (not running)`);
      tips.push(`The next launch in ${folder.name} starts a session of ${describe(choice)}.`);
    }
  }
  statusBar.text = `trivet: ${labels.join(', ') || 'off'}`;
  statusBar.tooltip = tips.join('\n') || 'Choose a workload to debug in';
  statusBar.backgroundColor = ended ? new vscode.ThemeColor('statusBarItem.warningBackground') : undefined;
}

async function chooseFolder() {
  const folders = listFolders();
  if (folders.length === 0) {
    throw new Error('Open the folder of your program first.');
  }
  return folders.length === 1 ? folders[0] : vscode.window.showWorkspaceFolderPick();
}

async function choose() {
  const folder = await chooseFolder();
  if (!folder) {
    return;
  }
  const current = getChoice(folder);
  if (current) {
    // This needs no list from the cluster, so a session can be stopped while that is down.
    const off = isRunning(current) ? 'Stop the session' : 'Turn off';
    const again = 'Start the session';
    const actions = [...(isRunning(current) ? [] : [again]), 'Choose another workload', off];
    switch (await vscode.window.showQuickPick(actions, { title: describe(current) })) {
      case undefined:
        return;
      case off:
        return stop(folder);
      case again:
        return ensureSession(folder);
    }
  }
  const choice = await askForChoice(folder);
  if (choice) {
    await stop(folder);
    await setChoice(folder, choice);
    await ensureSession(folder);
  }
}

/** @returns {Promise<Choice | undefined>} undefined if the user cancels */
async function askForChoice(folder) {
  const progress = { location: vscode.ProgressLocation.Window, title: 'Listing workloads' };
  const { items } = await vscode.window.withProgress(progress, () => query(folder, ['list', '-A']));
  if (items.length === 0) {
    throw new Error('The namespaces that you may use have no workloads.');
  }
  const workloads = items.map((w) => ({ label: `${w.namespace}/${w.name}`, description: w.kind, workload: w }));
  const workload = (await vscode.window.showQuickPick(workloads, { title: 'Debug as if in a pod of' }))?.workload;
  if (!workload) {
    return undefined;
  }
  const choice = { workload: workload.name, kind: workload.kind, namespace: workload.namespace };
  const ports = (workload.ports ?? []).filter((p) => p.protocol === 'TCP');
  const mode = await vscode.window.showQuickPick([
    { label: "Use the pod's network, environment and files", description: 'nothing is intercepted' },
    ...ports.map((p) => ({ label: `Also receive my requests to port ${p.port}`, description: p.name, port: p.port })),
  ], { title: describe(choice) });
  if (!mode?.port) {
    return mode && choice;
  }
  const local = await askForPort(String(mode.port));
  return local ? { ...choice, port: `${local}:${mode.port}` } : undefined;
}

function askForPort(value) {
  return vscode.window.showInputBox({
    title: 'The port on which your program listens',
    value,
    ignoreFocusOut: true,
    validateInput: (text) => (/^[1-9]\d*$/.test(text) && Number(text) < 65536 ? undefined : 'Enter a port from 1 to 65535.'),
  });
}

/** Returns the configuration to launch, or undefined to cancel the launch. */
async function resolveLaunch(folder, config) {
  if (isChild(config) || !listFolders().some(getChoice)) {
    return config;
  }
  // A configuration in a .code-workspace file or in the settings belongs to no folder.
  const place = config.__buildDir ?? config.cwd ?? config.program;
  folder ??= listFolders().length === 1 ? listFolders()[0] : place && vscode.workspace.getWorkspaceFolder(vscode.Uri.file(place));
  const choice = getChoice(folder);
  const wrapped = choice && wrap(config, findTrivet(), select(choice));
  if (wrapped) {
    await ensureSession(folder);
    return wrapped;
  }
  let detail = 'trivet can launch Node, Go and Python programs, but not this configuration. Start the program with "trivet exec" and attach to it.';
  if (config.request === 'attach') {
    detail = 'It attaches to a running program, which is in the session only if you started it with "trivet exec".';
  } else if (!choice) {
    detail = 'No workload is chosen for its folder.';
  }
  const key = `${folder?.uri} ${config.name}`;
  const question = `"${config.name}" does not start in a trivet session.`;
  if (!allowedOutside.has(key) && !(await vscode.window.showWarningMessage(question, { modal: true, detail }, 'Continue'))) {
    return undefined;
  }
  allowedOutside.add(key);
  return config;
}

async function replay(flags, file = vscode.window.activeTextEditor?.document.uri) {
  if (!file) {
    throw new Error('Open a HAR file first.');
  }
  const folder = vscode.workspace.getWorkspaceFolder(file) ?? (await chooseFolder());
  if (!folder) {
    return;
  }
  const args = ['replay', file.fsPath, ...flags];
  // A browser's file does not say which workload and port its requests are for. Without a localhost
  // of its own, a session knows its program's port only from an intercept.
  const lacksPort = process.platform !== 'linux' && !getChoice(folder)?.port;
  if (lacksPort || !(await fs.promises.readFile(file.fsPath)).includes('"_trivet"')) {
    const port = await askForPort(getChoice(folder)?.port?.split(':')[0]);
    if (!port) {
      return;
    }
    args.push('--to', port);
  }
  await runInTerminal(folder, ['replay', path.basename(file.fsPath), ...flags].join(' '), args);
}

/** Returns a function that shows the error of action, and then returns undefined. */
function reporting(action) {
  // Without a button, the message would be cut off after one line, before the hint.
  return (...args) => action(...args).catch((error) => void vscode.window.showErrorMessage(`trivet: ${error.message}`, 'Close'));
}

function activate(context) {
  choices = context.workspaceState;
  statusBar = vscode.window.createStatusBarItem('session', vscode.StatusBarAlignment.Left);
  statusBar.name = 'trivet';
  statusBar.command = 'trivet.choose';
  const timer = setInterval(poll, pollMilliseconds);
  context.subscriptions.push(
    statusBar,
    { dispose: () => clearInterval(timer) },
    vscode.workspace.onDidChangeWorkspaceFolders(render),
    vscode.commands.registerCommand('trivet.choose', reporting(choose)),
    vscode.commands.registerCommand('trivet.replay', reporting((file) => replay([], file))),
    vscode.commands.registerCommand('trivet.diff', reporting((file) => replay(['--diff'], file))),
    // Providers for "*" run last, when the language's extension has chosen its interpreter or debugger.
    vscode.debug.registerDebugConfigurationProvider('*', { resolveDebugConfigurationWithSubstitutedVariables: reporting(resolveLaunch) }),
  );
  render();
  statusBar.show();
  listFolders().forEach(verify);
}

module.exports = { activate };
