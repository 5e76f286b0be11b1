package provision

import (
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"trivet/internal/sys/fsutil"
)

// A server that gets credentials for the second time may be taking the place of a lost one. That one may have denied an
// operator, whom the new server must not trust. These files tell it from a server of a first installation.
const (
	// serversFile, in the CA's directory, names each server that has got credentials.
	serversFile = "servers"
	// reissuedFile, in a server's credentials directory, has the Unix time at which they were issued again.
	reissuedFile = "reissued"
)

// recordServer notes that the server with the given name and credentials directory is getting credentials at now.
func recordServer(caDir, name, dir string, now time.Time) error {
	path := filepath.Join(caDir, serversFile)
	known, _ := os.ReadFile(path) // a CA of an earlier release has none
	if slices.Contains(strings.Fields(string(known)), name) {
		return fsutil.WriteFile(filepath.Join(dir, reissuedFile), []byte(strconv.FormatInt(now.Unix(), 10)+"\n"), 0o600)
	}
	return fsutil.WriteFile(path, append(known, name+"\n"...), 0o600)
}

// ReadReissued returns when the server credentials in dir replaced earlier ones of the same name, in Unix
// nanoseconds. It returns 0 if they are not known to have done so.
func ReadReissued(dir string) int64 {
	if dir == "" {
		return 0
	}
	text, _ := os.ReadFile(filepath.Join(dir, reissuedFile))
	seconds, _ := strconv.ParseInt(strings.TrimSpace(string(text)), 10, 64)
	return time.Unix(seconds, 0).UnixNano()
}
