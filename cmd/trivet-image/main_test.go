//go:build unix

package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestChooseArch(t *testing.T) {
	for _, tc := range []struct{ choice, kubectl, docker, want, wantErr string }{
		{kubectl: "echo arm64 arm64", docker: "echo linux/amd64", want: "arm64"},
		{kubectl: "exit 1", docker: "echo linux/arm64", want: "arm64"},
		{docker: "echo linux/arm64", want: "arm64"},
		{choice: "docker", kubectl: "echo amd64", docker: "echo linux/arm64", want: "arm64"},
		{choice: "arm64", kubectl: "echo amd64", want: "arm64"},
		{choice: "x86_64", wantErr: "want amd64, arm64 or docker"},
		{kubectl: "echo arm64 amd64 arm64", wantErr: "the nodes are amd64 and arm64"},
		{docker: "echo windows/amd64", wantErr: "Docker runs windows containers"},
		{docker: "echo no socket >&2; exit 1", wantErr: "no socket"},
		{wantErr: "docker is not installed"},
	} {
		dir := t.TempDir()
		t.Setenv("PATH", dir)
		for name, script := range map[string]string{"kubectl": tc.kubectl, "docker": tc.docker} {
			if script == "" {
				continue
			}
			if err := os.WriteFile(filepath.Join(dir, name), []byte("#!/bin/sh\n"+script), 0o700); err != nil {
				t.Fatal(err)
			}
		}
		got, _, err := chooseArch(t.Context(), tc.choice)
		if got != tc.want || (err != nil && !strings.Contains(err.Error(), tc.wantErr)) {
			t.Errorf("%+v: got %q, %v", tc, got, err)
		}
	}
}
