package sandbox

import (
	"errors"
	"strings"
	"testing"
	"testing/fstest"
)

func TestSuggestRemedy(t *testing.T) {
	const (
		both     = "--device /dev/net/tun --security-opt seccomp=unconfined"
		apparmor = "proc/sys/kernel/apparmor_restrict_unprivileged_userns"
	)
	for _, tc := range []struct {
		name string
		root fstest.MapFS
		want string
	}{
		{"unknown engine", nil, both},
		{"Ubuntu", fstest.MapFS{apparmor: {Data: []byte("1\n")}}, "deploy/apparmor/trivet"},
		{"Podman on Ubuntu", fstest.MapFS{apparmor: {Data: []byte("1\n")}, "run/.containerenv": {}}, both},
		{
			"Docker with AppArmor",
			fstest.MapFS{".dockerenv": {}, "proc/self/attr/current": {Data: []byte("docker-default (enforce)\n")}},
			both + " --security-opt apparmor=unconfined",
		},
	} {
		for _, cause := range []string{"create namespaces: operation not permitted", "open /dev/net/tun: no such file or directory"} {
			if got := suggestRemedy(tc.root, errors.New(cause)); !strings.Contains(got, tc.want) {
				t.Errorf("%s, %s: got %q, want %q", tc.name, cause, got, tc.want)
			}
		}
		if got := suggestRemedy(tc.root, errors.New("open /dev/net/tun: permission denied")); !strings.Contains(got, "chmod 0666") {
			t.Errorf("%s: got %q for a device that only root may open", tc.name, got)
		}
	}
}
