package sidecar

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"trivet/internal/output/render"
	"trivet/internal/timing/retry"
	"trivet/local/files"
	"trivet/local/network/netstack"
)

const (
	// filesDir is the volume that holds the volumes that are single files.
	filesDir = "/.trivet"
	// fileMode is the default of Kubernetes. The container's user is not known.
	fileMode = 0o644
	// updateInterval is the minimum pause between two passes over a volume. After a slow
	// pass, the pause is restFactor times its duration, up to maxPause.
	updateInterval, restFactor, maxPause = 500 * time.Millisecond, 10, 10 * time.Second
	// parallelism is the number of concurrent transfers, which hides the round trips.
	parallelism = 16
	// chunkSize leaves room for a path in a frame.
	chunkSize = maxPayload - 8<<10

	errNoEntry, errExists = netstack.Errno(2), netstack.Errno(17)
)

// A volume is a local file or directory that is copied to the sidecar. Like the local copy,
// it gets each file of a directory at once, and a single file in place.
type volume struct {
	files.Bind
	// remote is its path in the sidecar, which is Real for a directory.
	remote string
	// sent is the state of the last pass, by slash-separated path below Local.
	sent map[string]version
}

// A version tells whether a file has changed. A directory's version has only a mode.
type version struct {
	mode           fs.FileMode
	size, modified int64
}

func (v *volume) isFile() bool { return v.remote != v.Real }

func planVolumes(binds []files.Bind) (volumes []*volume) {
	for i, b := range binds {
		v := &volume{Bind: b, remote: b.Real}
		if info, err := os.Stat(b.Local); err == nil && !info.IsDir() {
			v.remote = fmt.Sprint(filesDir, "/", i)
		}
		volumes = append(volumes, v)
	}
	return volumes
}

// listMounts returns the sidecar's flags. Its volumes have no name, so that the engine
// removes them with their last container, and are in memory, so that no Secret reaches a disk.
func listMounts(name string, volumes []*volume) (flags []string) {
	for _, v := range volumes {
		target := v.remote
		if v.isFile() {
			target = filesDir
		}
		flag := formatMount("type=volume", "target="+target, "volume-label="+SessionLabel+"="+name,
			"volume-opt=type=tmpfs", "volume-opt=device=tmpfs", "volume-opt=o=mode=0777")
		if !slices.Contains(flags, flag) {
			flags = append(flags, flag)
		}
	}
	return flags
}

// locateFiles returns [Info.Files]. Before Docker 26, only a bind mount can show one file
// of a volume.
func locateFiles(ctx context.Context, name string, volumes []*volume) (files []File, err error) {
	if !slices.ContainsFunc(volumes, (*volume).isFile) {
		return nil, nil
	}
	const sourceFormat = `{{range .Mounts}}{{if eq .Destination "` + filesDir + `"}}{{.Source}}{{end}}{{end}}`
	dir, err := docker(ctx, nil, "inspect", "--format", sourceFormat, name)
	for _, v := range volumes {
		if v.isFile() {
			files = append(files, File{path.Join(dir, path.Base(v.remote)), v.Real})
		}
	}
	return files, err
}

// follow updates v until ctx is done.
func (v *volume) follow(ctx context.Context, l *link, warn func(error)) {
	for pause := updateInterval; retry.Sleep(ctx, pause) == nil; {
		start := time.Now()
		v.update(ctx, l, warn)
		pause = min(max(restFactor*time.Since(start), updateInterval), maxPause)
	}
}

// update sends the files that have changed since the last pass. A file that fails is tried again when
// it changes.
func (v *volume) update(ctx context.Context, l *link, warn func(error)) {
	report := func(name string, err error) {
		if err != nil && ctx.Err() == nil && !errors.Is(err, errEnded) {
			warn(fmt.Errorf("%s is not up to date in the container: %w", render.Clean(path.Join(v.Real, name)), err))
		}
	}
	current := v.list()
	// Children come first.
	for _, name := range slices.Backward(slices.Sorted(maps.Keys(v.sent))) {
		if now, ok := current[name]; ok && now.mode.IsDir() == v.sent[name].mode.IsDir() {
			continue
		}
		if _, err := l.call(ctx, frameRemove, encodePaths(path.Join(v.remote, name))); !errors.Is(err, errNoEntry) {
			report(name, err)
		}
	}
	var transfers errgroup.Group
	transfers.SetLimit(parallelism)
	for _, name := range slices.Sorted(maps.Keys(current)) {
		switch now := current[name]; {
		case now == v.sent[name]:
			// It is up to date.
		case now.mode.IsDir():
			if _, err := l.call(ctx, frameMkdir, encodePaths(path.Join(v.remote, name))); !errors.Is(err, errExists) {
				report(name, err)
			}
		default:
			transfers.Go(func() error {
				report(name, v.sendFile(ctx, l, name, now.mode))
				return nil
			})
		}
	}
	_ = transfers.Wait()
	v.sent = current
}

// list returns the files and directories of the local copy, without a directory's root.
// A file that it cannot read counts as removed.
func (v *volume) list() map[string]version {
	found := map[string]version{}
	_ = filepath.WalkDir(v.Local, func(local string, entry fs.DirEntry, err error) error {
		if err != nil {
			return nil
		}
		name, _ := filepath.Rel(v.Local, local)
		if info, err := entry.Info(); err == nil && info.Mode().IsRegular() {
			found[filepath.ToSlash(name)] = version{info.Mode(), info.Size(), info.ModTime().UnixNano()}
		} else if entry.IsDir() && name != "." {
			found[filepath.ToSlash(name)] = version{mode: fs.ModeDir}
		}
		return nil
	})
	return found
}

func (v *volume) sendFile(ctx context.Context, l *link, name string, local fs.FileMode) error {
	f, err := os.Open(filepath.Join(v.Local, name))
	if errors.Is(err, fs.ErrNotExist) {
		return nil // deleted since the listing
	} else if err != nil {
		return err
	}
	defer f.Close()
	mode := uint32(fileMode)
	if local&0o100 != 0 {
		mode |= 0o111
	}
	if v.isFile() {
		return l.writeFile(ctx, v.remote, mode, f) // a bind mount does not follow a rename
	}
	// Programs that read the volumes of Kubernetes ignore names that begin with two dots.
	staged := path.Join(v.remote, "..trivet-"+rand.Text())
	if err = l.writeFile(ctx, staged, mode, f); err == nil {
		_, err = l.call(ctx, frameRename, encodePaths(staged, path.Join(v.remote, name)))
	}
	if err != nil {
		_, _ = l.call(ctx, frameRemove, encodePaths(staged)) // it may not exist
	}
	return err
}

// writeFile overwrites a file of the sidecar in place. mode applies if it is new.
func (l *link) writeFile(ctx context.Context, name string, mode uint32, r io.Reader) error {
	for offset := 0; ; offset += chunkSize {
		chunk, readErr := io.ReadAll(io.LimitReader(r, chunkSize))
		if readErr != nil {
			return readErr
		}
		header := le.AppendUint32(le.AppendUint32(nil, mode), uint32(offset))
		_, err := l.call(ctx, frameWrite, slices.Concat(header, encodePaths(name), chunk))
		if err != nil || len(chunk) < chunkSize {
			return err
		}
	}
}

func encodePaths(names ...string) (payload []byte) {
	for _, name := range names {
		payload = append(append(payload, name...), 0)
	}
	return payload
}
