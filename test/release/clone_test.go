//go:build e2e

package release

import (
	"regexp"
	"strings"
	"testing"

	"trivet/test/kit/needs"
	"trivet/test/kit/nonroot"
)

// clone returns a directory that all users can write, with a clone of a file:// URL in "my clone".
func clone(t *testing.T) string {
	needs.Proof(t)
	needs.Root(t)
	dir := nonroot.Dir(t)
	run(t, "../..", `git clone -q "file://$PWD" "$1/my clone"`, dir)
	return dir
}

// runAsUser runs a script in dir as an ordinary user whose home is dir, and who has no Go.
func runAsUser(t *testing.T, dir, script string) string {
	t.Helper()
	return run(t, dir, `"$@"`, nonroot.Args("env", "-i", "-C", dir, "HOME="+dir, "PATH=/usr/bin:/bin", "bash", "-ec", script)...)
}

func TestDemoFromTheDeb(t *testing.T) {
	dir := clone(t)
	run(t, dir, `mkdir absent; for program in buildah npm micromamba; do ln -s /bin/false absent/$program; done
		PATH=$PWD/absent:$PATH make -C "my clone" packages
		ls "my clone"/dist/*{.rpm,_linux_*.tar.gz}; dpkg-deb --extract "my clone"/dist/*.deb root; rm -r "my clone"`)
	expect(t, "the demo", runAsUser(t, dir, "root/usr/bin/trivet demo"), "Demo passed.")
}

func TestDemoAfterMakeInstall(t *testing.T) {
	dir := clone(t)
	run(t, dir, `make -C "my clone" install DESTDIR="$PWD/a stage"; test -x "a stage/usr/local/bin/trivet"`)
	runAsUser(t, dir, `make -C "my clone" install PREFIX="$HOME/my prefix"`)
	run(t, dir, `rm -r "my clone"`)
	out := runAsUser(t, dir, `. "my prefix/share/bash-completion/completions/trivet"; complete -p trivet
		cat "my prefix/share/man/man1/trivet-module-deploy.1"; "my prefix/bin/trivet" demo`)
	expect(t, "the output", out, "__start_trivet", ".TH TRIVET-MODULE-DEPLOY", "Demo passed.")
}

// The commands are those of the API guide.
func TestSDKFromAGitURL(t *testing.T) {
	dir := clone(t)
	guide := run(t, "../..", "cat docs/guides/api.md")
	name := regexp.MustCompile(`(?m)^git config .*`).FindString(guide)
	require := regexp.MustCompile(`(?m)^export GOPRIVATE(.|\n)*?tidy$`).FindString(guide)
	script := strings.NewReplacer("/PATH/TO/REPOSITORY", `"$PWD/../my clone"`, "VERSION", "$commit").Replace(name + "\n" + require)
	out := run(t, dir, `export GIT_CONFIG_GLOBAL=$PWD/gitconfig GIT_ALLOW_PROTOCOL=file:https
		git config --global url.file:///absent/.insteadOf https://git.example.com/ # a mistake must not reach that host
		commit=$(git -C "my clone" rev-parse --short=12 HEAD)
		mkdir app; cd app; cp "../my clone/examples/go/main.go" .; go mod init example.com/app
		`+script+`
		go build; go version -m app | grep "=>.*$commit"`)
	expect(t, "the program's modules", out, "git.example.com/team/trivet.git")
}
