//go:build unix

package release

import (
	"os/exec"
	"strings"
	"testing"

	_ "trivet/test/kit/strict"
)

// Root's PATH often has no Go, so "sudo make install" must use what "make" has built, but only if that is current.
func TestInstallWithoutGo(t *testing.T) {
	dir := t.TempDir()
	run(t, ".", `cp ../../.ci/install "$1"; cd "$1"; mkdir -p path bin/{man,completions}
		for program in find mkdir install rm; do ln -s "$(command -v $program)" path; done
		touch main.go bin/trivet bin/man/trivet{,-top}.1 bin/completions/{_trivet,trivet.{bash,fish}}; chmod +x bin/trivet
		touch -t 202001010000 bin/man/trivet.1`, dir)
	const install = `env -i PATH="$PWD/path" HOME="/my home" PREFIX='~/.local' DESTDIR="$PWD/a stage" /bin/sh install`
	expect(t, "the refusal of an old build", run(t, dir, "! "+install+" && test ! -e 'a stage'"), `Run "make" without sudo`)

	got := run(t, dir, `touch bin/man/trivet.1; umask 077; `+install+` >/dev/null
		cd "a stage/my home/.local"; test -x bin/trivet; find . -type f -perm -444 | LC_ALL=C sort`)
	const want = `./bin/trivet
./share/bash-completion/completions/trivet
./share/fish/vendor_completions.d/trivet.fish
./share/man/man1/trivet-top.1
./share/man/man1/trivet.1
./share/zsh/site-functions/_trivet`
	if got != want {
		t.Errorf("installed for all users:\n%s\nwant:\n%s", got, want)
	}
	if left := run(t, dir, install+` -remove; find "a stage" -type f`); left != "" {
		t.Errorf("left after removal:\n%s", left)
	}
}

// run runs a bash script in dir and returns its output.
func run(t *testing.T, dir, script string, args ...string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "bash", append([]string{"-euo", "pipefail", "-c", script, "bash"}, args...)...)
	cmd.Dir = dir
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%s: %v\n%s", script, err, out)
	}
	return strings.TrimSpace(string(out))
}

func expect(t *testing.T, name, text string, wants ...string) {
	t.Helper()
	for _, want := range wants {
		if !strings.Contains(text, want) {
			t.Errorf("%s lacks %q", name, want)
		}
	}
}
