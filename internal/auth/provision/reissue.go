package provision

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"trivet/internal/sys/fsutil"
)

// Servers that get their credentials later than the first ones may be taking the place of a lost cluster. That one may have
// denied an operator, whom the new servers must not trust. These files tell them from the servers of a first installation.
const (
	// serversFile, in the CA's directory, has a line for each call of Init that has named new servers.
	serversFile = "servers"
	// reissuedFile, in a server's credentials directory, has the Unix time at which they were last asked for.
	// If the server had none before, the names of the CA's first servers follow.
	reissuedFile = "reissued"
)

// recordServers notes that the servers of o have got their credentials, of which those in issued are new.
func (o Options) recordServers(issued []Issued, now time.Time) error {
	path := filepath.Join(o.Dir, CADir, serversFile)
	known, _ := os.ReadFile(path) // a CA of an earlier release has none
	first, _, _ := strings.Cut(string(known), "\n")
	// A user who adds an identity often repeats the whole command. That does not ask for the servers' credentials again.
	namesOnlyServers := len(o.Nodes)+len(o.Clients)+len(o.Operators) == 0
	var added []string
	for _, name := range o.Servers {
		dir := filepath.Join(o.Dir, ServersDir, name)
		isIssued := slices.ContainsFunc(issued, func(i Issued) bool { return i.Dir == dir })
		isKnown := slices.Contains(strings.Fields(string(known)), name)
		var record string
		switch {
		case !isKnown && first != "":
			record = fmt.Sprintln(now.Unix(), first)
		case isKnown && (isIssued || namesOnlyServers):
			record = fmt.Sprintln(now.Unix())
		}
		if !isKnown {
			added = append(added, name)
		}
		if record == "" {
			continue
		}
		if err := fsutil.WriteFile(filepath.Join(dir, reissuedFile), []byte(record), 0o600); err != nil {
			return err
		}
	}
	if len(added) == 0 {
		return nil
	}
	return fsutil.WriteFile(path, fmt.Appendln(known, strings.Join(added, " ")), 0o600)
}

// ReadReissued returns when the server credentials in dir were issued in place of earlier ones, in Unix nanoseconds.
// It returns 0 if they are the first, or if they only add to the first servers, one of which is among founders.
func ReadReissued(dir string, founders []string) int64 {
	text, _ := os.ReadFile(filepath.Join(dir, reissuedFile))
	fields := strings.Fields(string(text))
	if dir == "" || len(fields) == 0 {
		return 0
	}
	if slices.ContainsFunc(fields[1:], func(name string) bool { return slices.Contains(founders, name) }) {
		return 0
	}
	seconds, _ := strconv.ParseInt(fields[0], 10, 64)
	return time.Unix(seconds, 0).UnixNano()
}
