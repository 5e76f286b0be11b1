//go:build e2e

package release

import (
	"archive/zip"
	"debug/buildinfo"
	"net/url"
	"os"
	"path/filepath"
	"runtime"
	"testing"

	"github.com/google/go-cmp/cmp"

	"trivet/test/kit/containerdtest"
	"trivet/test/kit/dockertest"
	"trivet/test/kit/needs"
	"trivet/test/kit/released"
)

// A release is a directory of release files.
type release struct{ dir, version string }

func TestRelease(t *testing.T) {
	needs.Proof(t)
	needs.Programs(t, "buildah")
	r := release{os.Getenv("TRIVET_DIST"), run(t, "../..", "sed -n 's/^version: //p' deploy/helm/trivet/Chart.yaml")}
	if r.dir == "" {
		r.dir = build(t, "umask 022")
		other := build(t, "umask 077; export TZ=Asia/Tokyo")
		if diff := cmp.Diff(run(t, r.dir, "cat checksums.txt"), run(t, other, "cat checksums.txt")); diff != "" {
			t.Errorf("two builds differ:\n%s", diff)
		}
	}
	t.Run("checksums", func(t *testing.T) {
		run(t, r.dir, `sha256sum --check checksums.txt; diff <(ls -I checksums.txt) <(awk '{print $2}' checksums.txt | sort)`)
	})
	for _, system := range []string{"linux", "darwin", "windows"} {
		for _, arch := range []string{"amd64", "arm64"} {
			t.Run(system+"_"+arch, func(t *testing.T) { r.checkArchive(t, system, arch) })
		}
	}
	for _, arch := range []string{"amd64", "arm64"} {
		t.Run("image_"+arch, func(t *testing.T) { r.checkImage(t, arch) })
	}
	t.Run("chart", r.checkChart)
	t.Run("extension", func(t *testing.T) {
		// test/editor installs such a file.
		dir := t.TempDir()
		unzip(t, filepath.Join(r.dir, "trivet-"+r.version+".vsix"), dir)
		expect(t, "the extension", run(t, dir, "ls extension/{extension,launch}.js; cat extension.vsixmanifest extension/package.json"),
			`Version="`+r.version+`"`, `"version": "`+r.version+`"`)
	})
	t.Run("packages", func(t *testing.T) {
		old, err := released.Build(released.Last())
		if err != nil {
			t.Fatal(err)
		}
		t.Log(run(t, "testdata", `bash boot.sh "$@"`, t.TempDir(), r.dir, r.version, filepath.Join(old, "..", "..")))
	})
}

// build runs "make release" in a clone of HEAD without tags or remotes.
func build(t *testing.T, setup string) string {
	dir := t.TempDir()
	run(t, "../..", setup+`; git clone -q --no-tags . "$1"; cd "$1"; git remote remove origin; make release`, dir)
	return filepath.Join(dir, "dist")
}

func (r release) checkArchive(t *testing.T, system, arch string) {
	dir, binary := t.TempDir(), "trivet"
	name := filepath.Join(r.dir, "trivet_"+r.version+"_"+system+"_"+arch)
	if system == "windows" {
		binary += ".exe"
		unzip(t, name+".zip", dir)
	} else {
		run(t, dir, `tar -xf "$1"; test -x trivet`, name+".tar.gz")
	}
	run(t, dir, `ls LICENSE completions/{_trivet,trivet.{bash,fish,ps1}} man/man1/trivet{,-module-deploy}.1.gz`)
	info, err := buildinfo.ReadFile(filepath.Join(dir, binary))
	if err != nil {
		t.Fatal(err)
	}
	expect(t, "the build information", info.String(), "GOOS="+system, "GOARCH="+arch, "CGO_ENABLED=0", "-trimpath=true")
	notices := run(t, dir, "cat THIRD_PARTY_NOTICES")
	sbom := run(t, r.dir, `cat "$1"`, "trivet_"+r.version+"_sbom.cdx.json")
	for _, dep := range info.Deps {
		if dep.Replace != nil {
			dep = dep.Replace
		}
		expect(t, "THIRD_PARTY_NOTICES", notices, dep.Path+"@"+dep.Version)
		expect(t, "the SBOM", sbom, "pkg:golang/"+dep.Path+"@"+url.QueryEscape(dep.Version))
	}
	if system == runtime.GOOS && arch == runtime.GOARCH {
		expect(t, "trivet version", run(t, dir, "./trivet version"), "v"+r.version)
		if warnings := run(t, dir, `for page in man/man1/*; do zcat "$page" | groff -k -man -Tutf8 -ww -z; done`); warnings != "" {
			t.Errorf("invalid man pages:\n%s", warnings)
		}
	}
}

func (r release) checkImage(t *testing.T, arch string) {
	tag := "trivet:" + r.version
	archive := filepath.Join(r.dir, "trivet_"+r.version+"_image_"+arch+".tar")
	run(t, t.TempDir(), `tar -xf "$1"; for layer in *.tar; do tar -xf "$layer"; done
		test -s licenses/THIRD_PARTY_NOTICES; tar -xOf "$2" trivet | cmp - trivet`,
		archive, filepath.Join(r.dir, "trivet_"+r.version+"_linux_"+arch+".tar.gz"))

	// "kind load image-archive" runs this import on each node.
	imported := run(t, ".", `export CONTAINERD_ADDRESS=$1; ctr images import --all-platforms --digests --no-unpack - <"$2"; ctr images list`,
		containerdtest.Start(t).Address, archive)
	expect(t, "containerd's list", imported, "/library/"+tag+" ", "linux/"+arch)

	docker := dockertest.Start(t)
	docker.Run(t, "load", "--input", archive)
	expect(t, "Docker's image", docker.Run(t, "image", "inspect", "--format", "{{.Os}}/{{.Architecture}}", tag), "linux/"+arch)
	if arch != runtime.GOARCH {
		return
	}
	expect(t, "the image's version", docker.Run(t, "run", "--rm", tag, "version"), "v"+r.version)
}

func (r release) checkChart(t *testing.T) {
	out := run(t, r.dir, `for dir in "${XDG_CACHE_HOME:-$HOME/.cache}"/trivet/tools/kubernetes-*/bin; do PATH=$dir:$PATH; done
		helm show chart "$1"; helm template trivet "$1" --kube-version 1.30.0`, "trivet-"+r.version+".tgz")
	expect(t, "the chart", out, "\nversion: "+r.version, "\nappVersion: "+r.version, "trivet:"+r.version)
}

func unzip(t *testing.T, file, dir string) {
	z, err := zip.OpenReader(file)
	if err != nil {
		t.Fatal(err)
	}
	defer z.Close()
	if err := os.CopyFS(dir, z); err != nil {
		t.Fatal(err)
	}
}
