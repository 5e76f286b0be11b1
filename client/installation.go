package client

import (
	"context"
	"fmt"
	"os"
	"os/user"
	"path/filepath"
	"strings"

	"github.com/google/uuid"

	"trivet/internal/sys/fsutil"
)

// InstallID returns the ID that identifies this installation to the manager. It is
// stored in the file install-id in dir, normally the directory of the context file,
// and is created on first use. Concurrent processes get the same ID.
func InstallID(dir string) (string, error) {
	path := filepath.Join(dir, "install-id")
	if id, ok := readInstallID(path); ok {
		return id, nil
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return "", fmt.Errorf("create install ID directory: %w", err)
	}
	lock, err := fsutil.Lock(context.Background(), path+".lock")
	if err != nil {
		return "", fmt.Errorf("create install ID: %w", err)
	}
	defer lock.Close()
	if id, ok := readInstallID(path); ok {
		return id, nil // another process was first
	}
	id := uuid.NewString()
	if err := fsutil.WriteFile(path, []byte(id+"\n"), 0o600); err != nil {
		return "", fmt.Errorf("create install ID: %w", err)
	}
	return id, nil
}

func readInstallID(path string) (string, bool) {
	data, err := os.ReadFile(path)
	if err != nil {
		return "", false
	}
	id, err := uuid.Parse(strings.TrimSpace(string(data)))
	return id.String(), err == nil
}

// UserName returns user@host for the current user. getenv is usually [os.Getenv].
func UserName(getenv func(string) string) string {
	name := getenv("USER")
	if u, err := user.Current(); err == nil && u.Username != "" {
		name = u.Username[strings.LastIndexByte(u.Username, '\\')+1:] // without the domain of Windows
	}
	if name == "" {
		name = "unknown"
	}
	host, err := os.Hostname()
	if err != nil || host == "" {
		host = "localhost"
	}
	return name + "@" + host
}
