//go:build e2e

package doctest_test

import (
	"fmt"
	"syscall"
	"testing"

	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/nonroot"
)

// otherID is a second ordinary user.
const otherID = "4343"

// newSudoer returns a user of the real sudo, with trivet on the PATH.
func newSudoer(t *testing.T) *devUser {
	harness.Require(t)
	needs.Programs(t, "sudo", "nsenter", "clang")
	t.Parallel()
	u := &devUser{t: t, dir: newHome(t, harness.Binary(t)), net: netnstest.New(t)}
	u.allowSudo()
	u.runOnce("sudo install trivet /usr/local/bin")
	u.source = "PATH=~/bin:/usr/local/bin:/usr/bin:/bin; set -e"
	return u
}

func TestCompilersRunAsTheUserOfSudo(t *testing.T) {
	u := newSudoer(t)
	// Each compiler records all its user IDs. Only clang goes on.
	u.runOnce(`mkdir bin; for c in clang go cargo; do
		printf '#!/bin/sh\necho %s $(grep Uid /proc/self/status) >>%s/ids\n' $c ~ >bin/$c; done
		echo 'exec /usr/bin/clang "$@"' >>bin/clang; chmod +x bin/*
		trivet module init in-go --wasm=go; trivet module init in-rust --wasm=rust; chmod 777 in-*`)
	ids := fmt.Sprintf(" Uid: %s %[1]s %[1]s %[1]s", nonroot.ID)
	for owner, commands := range map[string][]string{
		otherID:    {"sudo trivet module inspect ./$m", "sudo trivet module run ./$m", `echo trivet module inspect ./$m | sudo sh`},
		nonroot.ID: {"sudo trivet module build ./$m/program.bpf.c"},
		"0":        {"sudo trivet module inspect ./$m", `echo trivet module inspect ./$m | sudo sh`},
	} {
		for _, command := range commands {
			u.runOnce("sudo chown -R "+owner+" in-*; : >ids; for m in in-go in-rust; do "+command+" || true; done; echo $(sort -u ids).",
				"\ncargo"+ids+" clang"+ids+" go"+ids+".")
		}
	}
}

func TestModuleFilesUnderSudo(t *testing.T) {
	u := newSudoer(t)
	u.runOnce(`sudo sh -c 'umask 077; mkdir /run/private; echo "only-for-root: 1" >/run/private/secret'
		sudo trivet module init exits; sudo trivet module build ./exits --key-file key
		sudo trivet module run log-patterns --for 1s --save-events saved
		test -s saved; test -z "$(find . -user root ! -name trivet)"
		ln -sf /run/private/secret exits/module.yaml; ln -s /run/private/secret out.txt; ln -s /run/private private`)
	for _, args := range []string{
		"inspect exec-snoop --manifest out.txt",
		"build exec-snoop --file out.txt",
		"push exec-snoop ./private/layout",
		"init private/new",
		"run log-patterns --events out.txt",
		"run log-patterns --for 1s --save-events private/secret",
		"run off-cpu --for 1s --save private/new.txt",
	} {
		u.runOnce("! sudo trivet module "+args, "permission denied")
	}
	u.runOnce("echo $(sudo ls /run/private) $(sudo cat /run/private/secret).", "secret only-for-root: 1.")
	// Nobody follows a link out of the module, neither root nor the owner of a clone.
	for _, command := range []string{"sudo env -u SUDO_UID trivet module inspect", "sudo trivet module run", "trivet module inspect"} {
		u.runOnce("! "+command+" ./exits", "path escapes")
	}
}

func TestStateOfAnotherUserIsRefused(t *testing.T) {
	u := newSudoer(t)
	u.runOnce("mkdir -p theirs/trivet/dev; touch theirs/trivet/dev/dev.lock; chmod -R a+rwX theirs; sudo chown -R " + otherID + " theirs")
	u.runOnce("mkdir group; sudo chgrp " + otherID + " group; chmod 770 group")
	for _, command := range []string{
		"trivet dev --dir theirs/trivet/dev",
		"sudo trivet dev --dir theirs/trivet/dev",
		"sudo trivet dev --dir theirs/new",
		"sudo trivet dev --dir group",
		"XDG_STATE_HOME=~/theirs trivet dev",
		"XDG_STATE_HOME=~/theirs sudo trivet dev",
		"TMPDIR=~/theirs sudo trivet demo",
		"XDG_STATE_HOME=~/theirs flock theirs/trivet/dev/dev.lock trivet status",
	} {
		u.runOnce("! "+command, "which another user can change")
	}
}

func TestDevUnderSudoGivesNoRoot(t *testing.T) {
	u := newSudoer(t)
	dev := u.launch(nonroot.Args(), "exec sudo trivet dev --servers 1")
	u.await(dev, "Press Ctrl-C")
	u.runOnce("trivet module init requests; trivet module init exits; trivet module deploy requests; trivet module list", "requests  1.0.0")
	u.runOnce("! trivet module deploy exits", "a directory needs ./")
	u.runOnce("! trivet module deploy ./exits", "run this command with sudo")
	// A command that does not recognize the cluster leaves the refusal to the node.
	u.runOnce("cp "+stateDir+"/context.yaml .; ! XDG_STATE_HOME=/none TRIVET_CONFIG=context.yaml trivet module deploy ./exits", "is not signed")
	u.runOnce("trivet module deploy exec-snoop --param max_arguments=0", "is deployed")
	u.runOnce("sudo trivet module deploy ./exits --bake 0; ! trivet module deploy exits", "a directory needs ./")
	const deployPrivileged = "sudo trivet module deploy ./exits --privileged --bake 0"
	u.runOnce("! "+deployPrivileged, "modules.allowPrivileged is off")

	// The victim has even the arguments of a part of the shop.
	victim := u.launch(nil, "echo 'echo started; sleep infinity' >sample; exec sh sample a b")
	u.await(victim, "started")
	u.run("test -r "+stateDir+"/root/node-1.pid", "")
	u.runOnce(fmt.Sprintf(`cd %s; test ! -w root/node-1.pid
		for pid in %d 0 -1 $$; do echo $pid >planted.pid; if sudo trivet dev kill planted; then exit 1; fi; done
		mv root real; mkdir root; echo %[2]d >root/node-1.pid; if sudo trivet dev kill node-1; then exit 1; fi
		rm -r root; mv real root`, stateDir, victim.PID()))
	if !victim.Running() {
		t.Error("a PID file of the user has killed a process of root's")
	}
	u.runOnce("sudo trivet dev kill node-1", "killed node-1")
	u.runOnce("sudo trivet dev kill server-1", "killed server-1")
	u.stop(dev, syscall.SIGTERM)

	dev = u.launch(nonroot.Args(), "exec sudo trivet dev --servers 1 --allow-privileged")
	u.await(dev, "Press Ctrl-C")
	u.run(deployPrivileged, "is deployed")
	u.stop(dev, syscall.SIGTERM)
}

func TestGuestUnderDevGetsOnlyWorkloads(t *testing.T) {
	u := newSudoer(t)
	dev := u.launch(nonroot.Args(), "exec sudo trivet dev --servers 1")
	u.await(dev, "Press Ctrl-C")
	u.runOnce(`trivet module init exits --wasm; sed -i 's/\*e = event;/& trivet_log(e->command);/' exits/logic.c
		sudo trivet module deploy ./exits --bake 0`, "is deployed")
	// The shop's exit comes last, so the guest would have logged the others by then.
	u.runOnce("/bin/true; sudo /bin/true; trivet dev kill inventory", "killed inventory")
	u.run("trivet module status exits", "0.1.0: trivet")
	u.runOnce("! grep 'worker output' "+stateDir+"/root/node-1.log | grep -v 'line.\\{1,3\\}trivet'", "")

	u.runOnce("sed -i /TRIVET_GUEST_EVENT/d exits/program.bpf.c; ! sudo trivet module deploy ./exits", "name no process")
	u.stop(dev, syscall.SIGTERM)
}

func TestDevShowsMachineOnlyWithHost(t *testing.T) {
	u := newSudoer(t)
	// The loop is no workload, and the shop runs no program.
	const trace = "timeout 4 sh -c 'while sleep 0.1; do :; done' & trivet debug trace --event sched:sched_process_exec --for 3s > trace.txt && "
	dev := u.launch(nonroot.Args(), "exec sudo trivet dev --servers 1")
	u.await(dev, "Press Ctrl-C")
	u.run("! trivet debug logs root.kernel", "add --host")
	u.run("! trivet debug logs journal", "add --host")
	u.run("trivet debug trace --event sched:sched_switch --count 1", "sched_switch")
	u.run("trivet debug trace -w checkout --event sched:sched_switch --count 1", "sched_switch")
	u.runOnce(trace+"! grep sleep trace.txt", "")
	u.stop(dev, syscall.SIGTERM)

	dev = u.launch(nonroot.Args(), "exec sudo trivet dev --servers 1 --host")
	u.await(dev, "Press Ctrl-C")
	u.run("trivet debug logs root.kernel --tail 1", "root.kernel")
	u.runOnce(trace+"grep sleep trace.txt", "sleep")
	u.stop(dev, syscall.SIGTERM)
}
