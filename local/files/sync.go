package files

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/pkg/sftp"
	"golang.org/x/sync/errgroup"

	"trivet/internal/output/render"
)

const (
	// maxDepth limits the levels of directories in a volume.
	maxDepth = 32
	// parallelism is the number of concurrent transfers, which hides the round trips.
	parallelism = 16
	// A transfer requests between minChunkSize and chunkSize bytes at once.
	minChunkSize, chunkSize = 16 << 10, 512 << 10
	// maxPath is PATH_MAX of Linux.
	maxPath = 4096
)

var (
	errNotServed = errors.New("special file, unreadable file, or link that loops or leaves the volumes")
	errTooDeep   = fmt.Errorf("more than %d levels deep", maxDepth)
)

// A remoteVolume is a remote directory or file.
type remoteVolume struct {
	// Path is absolute and slash-separated.
	Path string
	// Skip lists paths to leave alone, such as the paths of nested volumes.
	Skip []string
	// MaxBytes and MaxEntries limit the copy. Small and shallow files have priority.
	MaxBytes   int64
	MaxEntries int
}

// omissions maps each cause to the remote paths that were not copied for it.
type omissions map[string][]string

// An entry is a remote file or directory.
type entry struct {
	fs.FileInfo
	remote, local string
	depth         int
}

// A pass is one synchronization of a volume.
type pass struct {
	remoteVolume
	dir    *copyDir
	source source
	// entries lists parents before their children.
	entries []entry
	// folded holds their local names in lower case, if the file system ignores case.
	folded map[string]bool
	// free is the unused part of MaxBytes.
	free atomic.Int64

	mu      sync.Mutex
	omitted omissions // guarded by mu
}

// Sync updates the copy of v from the SFTP server on conn, which it closes. If the volume
// cannot be listed, the copy stays as it is. Files in a directory are replaced atomically,
// and the copy of v.Path itself keeps its inode.
func (d *copyDir) Sync(ctx context.Context, conn net.Conn, v remoteVolume) (omissions, error) {
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	bounded := &boundedConn{Conn: conn}
	bounded.remaining.Store(maxListingBytes)
	client, err := sftp.NewClientPipe(bounded, bounded)
	if err != nil {
		return nil, cmp.Or(bounded.failure(), err)
	}
	defer client.Close()
	p := &pass{remoteVolume: v, dir: d, source: sftpSource{client}, omitted: omissions{}}
	if err = p.list(); err == nil {
		bounded.remaining.Store(2*v.MaxBytes + maxListingBytes)
		p.limitSize()
		err = p.apply()
	}
	if err = cmp.Or(ctx.Err(), bounded.failure(), err); err != nil {
		return nil, err
	}
	return p.omitted, nil
}

func (p *pass) omit(remote string, cause error) {
	if inner := errors.Unwrap(cause); inner != nil {
		cause = inner // without the file's name
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.omitted[cause.Error()] = append(p.omitted[cause.Error()], remote)
}

// list walks the volume breadth first.
func (p *pass) list() error {
	info, err := p.source.Stat(p.Path)
	if errors.Is(err, fs.ErrPermission) {
		return errNotServed
	}
	if err != nil {
		return err
	}
	p.folded = map[string]bool{}
	p.add(p.Path, info, 0)
	for i, seen := 0, 0; i < len(p.entries); i++ {
		dir := p.entries[i]
		if !dir.IsDir() {
			continue
		}
		children, err := p.readDir(dir.remote)
		if err != nil {
			return err
		}
		for _, child := range children {
			seen++
			if seen > p.MaxEntries {
				p.omit(dir.remote, fmt.Errorf("the volume has more than %d entries", p.MaxEntries))
				return nil
			}
			p.add(dir.remote+"/"+child.Name(), child, dir.depth+1)
		}
	}
	return nil
}

// readDir returns the children of a remote directory, sorted by name. It ignores an error that comes after
// more entries than the volume may have, because the rest would be omitted anyway.
func (p *pass) readDir(remote string) ([]fs.FileInfo, error) {
	children, err := p.source.ReadDir(remote)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission) {
		_, err = p.source.Stat(p.Path) // tell a deletion from the container's exit
	}
	children = hideKubeletFiles(children)
	if err != nil && len(children) <= p.MaxEntries {
		return nil, err
	}
	// The same file must win a name in every pass.
	slices.SortFunc(children, func(a, b fs.FileInfo) int { return strings.Compare(a.Name(), b.Name()) })
	return children, nil
}

// hideKubeletFiles drops "..data" and its siblings, through which the kubelet swaps the
// keys of a ConfigMap or Secret. They only repeat the visible files.
func hideKubeletFiles(children []fs.FileInfo) []fs.FileInfo {
	if !slices.ContainsFunc(children, func(c fs.FileInfo) bool { return c.Name() == "..data" }) {
		return children
	}
	return slices.DeleteFunc(children, func(c fs.FileInfo) bool { return strings.HasPrefix(c.Name(), "..") })
}

func (p *pass) add(remote string, info fs.FileInfo, depth int) {
	local, err := p.dir.names.localize(remote)
	switch {
	case depth > 0 && slices.Contains(p.Skip, remote):
		return
	case err != nil:
		p.omit(remote, err)
	case p.folded[strings.ToLower(local)]:
		p.omit(remote, errSameName)
	case !info.IsDir() && !info.Mode().IsRegular():
		p.omit(remote, errNotServed)
	case depth > maxDepth:
		p.omit(remote, errTooDeep)
	default:
		p.entries = append(p.entries, entry{info, remote, local, depth})
		if p.dir.names.ignoresCase {
			p.folded[strings.ToLower(local)] = true
		}
	}
}

// limitSize moves the files behind the directories, sorts them by size and drops the files
// that do not fit.
func (p *pass) limitSize() {
	files := slices.DeleteFunc(slices.Clone(p.entries), entry.IsDir)
	slices.SortFunc(files, func(a, b entry) int {
		return cmp.Or(cmp.Compare(a.Size(), b.Size()), strings.Compare(a.remote, b.remote))
	})
	p.entries = slices.DeleteFunc(p.entries, func(e entry) bool { return !e.IsDir() })
	p.free.Store(p.MaxBytes)
	for _, e := range files {
		if e.Size() < 0 || e.Size() > p.free.Load() {
			p.omit(e.remote, p.tooLarge())
			continue
		}
		p.free.Add(-e.Size())
		p.entries = append(p.entries, e)
	}
}

// apply makes the copy match the entries.
func (p *pass) apply() error {
	err := p.pruneCopy()
	if len(p.entries) == 0 {
		return err
	}
	if err := p.dir.makeParents(p.entries[0].local); err != nil {
		return err
	}
	ready := map[string]bool{path.Dir(p.Path): true}
	var transfers errgroup.Group
	transfers.SetLimit(parallelism)
	for _, e := range p.entries {
		switch {
		case !ready[path.Dir(e.remote)]:
			// A directory above it could not be made, which has been reported.
		case e.IsDir():
			if err := p.dir.makeDir(e.local, p.Path); err != nil {
				p.omit(e.remote, err)
			} else {
				ready[e.remote] = true
			}
		default:
			transfers.Go(func() error {
				if err := p.copyFile(e); err != nil {
					p.omit(e.remote, err)
				}
				return nil
			})
		}
	}
	return cmp.Or(transfers.Wait(), err)
}

// pruneCopy removes from the copy what the entries no longer have.
func (p *pass) pruneCopy() error {
	isDir := make(map[string]bool, len(p.entries))
	for _, e := range p.entries {
		isDir[e.local] = e.IsDir()
	}
	return p.dir.prune(func(r record) bool {
		dir, listed := isDir[r.name]
		// An entry that has changed between file and directory must make room too.
		return r.volume == p.Path && (!listed || dir != r.dir)
	})
}

func (p *pass) copyFile(e entry) error {
	r := record{name: e.local, volume: p.Path, version: versionOf(e)}
	if old, err := p.dir.findCopy(e.local); err != nil || old.version == r.version {
		return err
	}
	src, err := p.source.Open(e.remote)
	if errors.Is(err, fs.ErrNotExist) {
		return nil // deleted since the listing
	} else if err != nil {
		return err
	}
	defer src.Close()
	staged, mode := filepath.Join(stagingDir, rand.Text()), 0o600|e.Mode()&0o100
	dst, err := p.dir.root.OpenFile(staged, os.O_WRONLY|os.O_CREATE|os.O_EXCL, mode)
	if err != nil {
		return err
	}
	defer func() { _ = p.dir.remove(staged) }()
	digest := sha256.New()
	if err := cmp.Or(p.download(io.MultiWriter(dst, digest), src, e.Size()), dst.Close()); err != nil {
		return err
	}
	// With a time in the past, even an immediate edit changes it.
	past := time.Now().Add(-time.Second)
	if err := p.dir.root.Chtimes(staged, past, past); err != nil {
		return err
	}
	r.digest = mode.String() + string(digest.Sum(nil))
	p.dir.downloads.Add(1)
	return p.dir.install(staged, r, e.depth == 0)
}

// download copies src to its end, because a file that grew since the listing must not be
// cut short. The growth counts against the volume's limit.
func (p *pass) download(dst io.Writer, src io.Reader, size int64) error {
	buf := make([]byte, min(size+minChunkSize, chunkSize))
	for {
		n, err := src.Read(buf)
		size -= int64(n)
		if size < 0 {
			if p.free.Add(size) < 0 {
				return p.tooLarge()
			}
			size = 0
		}
		if _, err := dst.Write(buf[:n]); err != nil {
			return err
		}
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
	}
}

func (p *pass) tooLarge() error {
	return fmt.Errorf("the volume exceeds %s", render.Bytes(uint64(p.MaxBytes)))
}

// versionOf covers all attributes, including the extended one that nodes add.
func versionOf(info fs.FileInfo) string { return fmt.Sprint(info.Sys()) }
