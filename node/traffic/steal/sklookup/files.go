//go:build linux

package sklookup

import (
	"fmt"
	"os"
)

// FileCount is the number of descriptors in Files.
const FileCount = 5

// Files holds the descriptors from which another process builds a Backend. They are
// close-on-exec. The sockets must stay nonblocking, because that flag is shared
// between processes.
type Files struct {
	Namespace, Listener, Datagrams, Ports, Exempt *os.File
}

// List returns the descriptors in their fixed order.
func (f Files) List() []*os.File {
	return []*os.File{f.Namespace, f.Listener, f.Datagrams, f.Ports, f.Exempt}
}

// FilesFrom is the inverse of Files.List.
func FilesFrom(list []*os.File) (Files, error) {
	if len(list) != FileCount {
		return Files{}, fmt.Errorf("sk_lookup backend needs %d descriptors, got %d", FileCount, len(list))
	}
	return Files{Namespace: list[0], Listener: list[1], Datagrams: list[2], Ports: list[3], Exempt: list[4]}, nil
}

// Close closes the descriptors that are set.
func (f Files) Close() error { return closeFiles(f.List()) }

// HandoverCount is the number of descriptors in Handover.
const HandoverCount = FileCount + 1

// Handover holds all descriptors of an Attachment, for the next supervisor.
// Link keeps the program attached, so it must not reach any other process.
type Handover struct {
	Files
	Link *os.File
}

// List returns the descriptors in their fixed order, the descriptors of Files first.
func (h Handover) List() []*os.File { return append(h.Files.List(), h.Link) }

// HandoverFrom is the inverse of Handover.List.
func HandoverFrom(list []*os.File) (Handover, error) {
	if len(list) != HandoverCount {
		return Handover{}, fmt.Errorf("sk_lookup backend needs %d descriptors, got %d", HandoverCount, len(list))
	}
	files, err := FilesFrom(list[:FileCount])
	return Handover{Files: files, Link: list[FileCount]}, err
}

// Close closes the descriptors that are set.
func (h Handover) Close() error { return closeFiles(h.List()) }
