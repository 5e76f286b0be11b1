//go:build linux

package podnet

import (
	"io"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"go.uber.org/goleak"
	"golang.org/x/sys/unix"

	_ "trivet/test/kit/strict"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func writeFile(t *testing.T, dir, name, text string) location {
	t.Helper()
	if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return location{root: dir, path: name}
}

func TestOpenStaysInRoot(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	root := filepath.Join(dir, "root")
	if err := os.MkdirAll(root, 0o700); err != nil {
		t.Fatal(err)
	}
	secret := writeFile(t, dir, "secret", "10.1.1.1 secret\n")
	if err := os.Symlink(filepath.Join(secret.root, secret.path), filepath.Join(root, "link")); err != nil {
		t.Fatal(err)
	}
	if err := os.Symlink("../secret", filepath.Join(root, "up")); err != nil {
		t.Fatal(err)
	}
	if err := unix.Mkfifo(filepath.Join(root, "pipe"), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"link", "up", "pipe", ".", "none"} {
		if f, err := (location{root: root, path: name}).open(); err == nil {
			text, _ := io.ReadAll(io.NewSectionReader(f, 0, maxFile))
			f.Close()
			t.Errorf("open(%s) succeeded and read %q, want an error", name, text)
		}
	}
}

func FuzzPodFiles(f *testing.F) {
	f.Add("nameserver 10.0.0.1\nnameserver ::1 x\n", "a")
	f.Add("10.0.0.1 a b # c\n", "b")
	f.Fuzz(func(t *testing.T, text, name string) {
		ips := parseHosts(strings.NewReader(text), func(host string) bool { return host == name })
		for _, ip := range ips {
			if !ip.IsValid() || ip.Zone() != "" || ip.Is4In6() {
				t.Errorf("%v", ip)
			}
		}
		conf := parseResolvConf(strings.NewReader(text))
		if len(conf.Servers) > maxResolvers || len(conf.Search) > maxSearch {
			t.Errorf("%d name servers and %d search domains", len(conf.Servers), len(conf.Search))
		}
		for _, server := range conf.Servers {
			if ip, err := netip.ParseAddr(server); err != nil || ip.Zone() != "" {
				t.Errorf("name server %q", server)
			}
		}
	})
}

func TestSpecialFilesAreNotOpened(t *testing.T) {
	dir := t.TempDir()
	// An attempt to open a socket fails with ENXIO, which would show in the error.
	if err := unix.Mknod(dir+"/hosts", unix.S_IFSOCK|0o600, 0); err != nil {
		t.Fatal(err)
	}
	for _, p := range []location{{root: dir, path: "hosts"}, {root: "/", path: "proc/version"}} {
		if _, err := p.open(); err == nil || !strings.Contains(err.Error(), "not a regular file") {
			t.Errorf("open(%s) = %v, want a refusal", p.path, err)
		}
	}
}

func TestHugeFilesAreNotRetained(t *testing.T) {
	file := []location{writeFile(t, t.TempDir(), "both", strings.Repeat("nameserver ::1\n::1 a\n", 40_000))}
	n := Network{hosts: file, resolvers: file}
	ips, _ := n.LookupHosts(t.Context(), "a")
	if hosts, servers := len(ips), cap(n.ReadResolvConf(t.Context()).Servers); hosts != maxHostAddresses || servers > maxResolvConf {
		t.Errorf("retained %d addresses and %d name servers", hosts, servers)
	}
}
