package login

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"trivet/client"
	"trivet/internal/format"
	"trivet/test/kit/fakemanager"
)

func TestChooseServers(t *testing.T) {
	m := fakemanager.New(t, 2)
	up, down, foreign := m.Servers[0].Address, m.Servers[1].Address, fakemanager.New(t, 1).Servers[0].Address
	m.Servers[1].Kill()
	const balancer = "balancer.invalid:7400"
	for _, tc := range []struct {
		given            string
		advertised, want []string
	}{
		{balancer, nil, []string{balancer}},
		{balancer, []string{down, foreign}, []string{balancer}},
		{balancer, []string{down, up}, []string{balancer, down, up}},
		{up, []string{down, up}, []string{up}},
	} {
		c := client.Context{Name: "test", Servers: []string{tc.given}, Credentials: m.ClientDir}
		if got := chooseServers(t.Context(), c, tc.advertised, time.Minute); !slices.Equal(got, tc.want) {
			t.Errorf("chooseServers(%s, %v) = %v, want %v", tc.given, tc.advertised, got, tc.want)
		}
	}
}

func TestCredentialsOfNewerBuildStay(t *testing.T) {
	for version, stays := range map[string]bool{"1": false, "2": true} {
		home := t.TempDir()
		path, dir := filepath.Join(home, "config.yaml"), filepath.Join(home, credentialsDir, "old")
		writeErr := os.WriteFile(path, []byte("contexts: []\n"), 0o600)
		file, err := client.LoadFile(path)
		err = errors.Join(writeErr, err, os.MkdirAll(dir, 0o700), os.WriteFile(filepath.Join(dir, format.FileName), []byte(version), 0o600))
		if err != nil {
			t.Fatal(err)
		}
		removeUnusedCredentials(file, dir)
		if _, err := os.Stat(dir); (err == nil) != stays {
			t.Errorf("version %s: Stat() = %v", version, err)
		}
	}
}
