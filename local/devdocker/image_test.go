//go:build unix

package devdocker

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"trivet/internal/errs"
)

// fakeDocker is an arm64 engine with a release, a build for another cluster and a build of
// uncommitted changes.
const fakeDocker = `#!/bin/sh
labels() { echo "{\"Id\": \"$1\", \"Architecture\": \"$2\", \"Config\": {\"Labels\":
	{\"org.opencontainers.image.version\": \"$3\", \"org.opencontainers.image.revision\": \"abc\"}}}"; }
case "$1 $5" in
version*) echo linux/arm64 ;;
"image trivet:0.1.0") labels release arm64 v0.1.0 ;;
"image trivet:dev") labels foreign amd64 abc ;;
"image trivet:local") labels stale arm64 abc-dirty ;;
*) echo No such image >&2; exit 1 ;;
esac
`

func TestFindImage(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("PATH", dir+"/bin")
	for name, text := range map[string]string{
		"bin/docker":          fakeDocker,
		"bin/go":              "#!/bin/sh\necho compiling for $GOOS/$GOARCH in ${PWD##*/}; exit 1",
		"bin/trivet":          "a Mach-O program",
		"checkout/bin/trivet": "a Mach-O program",
		"checkout/go.mod":     "module trivet\r\n",
	} {
		path := filepath.Join(dir, name)
		_ = os.MkdirAll(filepath.Dir(path), 0o700)
		if err := os.WriteFile(path, []byte(text), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	// The working directory must not matter.
	t.Chdir(dir + "/checkout")
	installed, built := dir+"/bin/trivet", dir+"/checkout/bin/trivet"
	for _, tc := range []struct {
		chosen string
		cli    Build
		// want is part of the image, the error or its hint.
		want string
	}{
		{"", Build{installed, "v0.1.0", "abc"}, "image release"},
		{"", Build{installed, "v0.1.0", "def"}, "docker load -i trivet_0.1.0_image_arm64.tar"},
		{"", Build{installed, "v0.2.0", "abc"}, "docker load -i trivet_0.2.0_image_arm64.tar"},
		{"", Build{installed, "abc", "abc"}, "go build -o bin/ ./cmd/trivet"},
		{"", Build{built, "abc-dirty", "abc"}, "compiling for linux/arm64 in checkout"},
		{"trivet:local", Build{installed, "v0.1.0", "abc"}, "image stale"},
		{"trivet:dev", Build{}, "is for amd64, but Docker runs on arm64"},
		{"other", Build{}, "docker pull other"},
	} {
		id, err := FindImage(t.Context(), tc.chosen, tc.cli, t.Logf)
		got := "image " + id
		if e := errs.From(err); e != nil {
			got = e.Message + "; " + e.Hint
		}
		if !strings.Contains(got, tc.want) {
			t.Errorf("FindImage(%q, %v) = %s; want %s", tc.chosen, tc.cli, got, tc.want)
		}
	}
}
