package admin

import (
	"archive/tar"
	"bytes"
	"cmp"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/doctor"
	"trivet/internal/build"
	"trivet/internal/errs"
	"trivet/internal/render"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// collectTimeout limits collection from one server, excluding its CPU profile.
const collectTimeout = 2 * time.Minute

// maxBundleFile limits the size of each file received from a server.
const maxBundleFile = 64 << 20

// bundleView describes a support bundle. Missing maps server names to errors.
type bundleView struct {
	File    string            `json:"file"`
	Bytes   int64             `json:"bytes"`
	Servers []string          `json:"servers"`
	Missing map[string]string `json:"missing,omitempty"`
}

func newBundleCmd(a *cli.App) *cobra.Command {
	var cpu time.Duration
	cmd := &cobra.Command{
		Use:   "bundle [FILE]",
		Short: "Collect a support bundle from all servers",
		Long: `Writes the logs, configuration, metrics, health checks and profiles of each
server to a new .tar.gz archive. It contains no cluster state, workload
environments or keys, but it does include server names, addresses and log
messages.

If collection fails for some servers, the archive is still written and the exit
code is 1.`,
		Example: `  trivet admin bundle
  trivet admin bundle support.tar.gz --for 10s`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			ctx, cancel := a.TimeoutOr(cmd.Context(), cpu+2*collectTimeout)
			defer cancel()
			file := "trivet-bundle-" + a.Now().UTC().Format("20060102-150405") + ".tar.gz"
			if len(args) > 0 {
				file = args[0]
			}
			v, err := collectBundle(ctx, a, file, cpu)
			if err != nil {
				return err
			}
			err = render.Object(a.Printer(), v, func(w io.Writer) error {
				for _, s := range slices.Sorted(maps.Keys(v.Missing)) {
					a.Printer().Notef("Warning: failed to collect from %s: %s", s, v.Missing[s])
				}
				_, err := fmt.Fprintf(w, "saved %s (%s) from %s\n", v.File, render.Bytes(uint64(v.Bytes)), strings.Join(v.Servers, ", "))
				return err
			})
			if err == nil && len(v.Missing) > 0 {
				return render.PartialFailuref("support bundle is incomplete: %d server(s) failed", len(v.Missing))
			}
			return err
		},
	}
	cmd.Flags().DurationVar(&cpu, "for", 0, "Also profile the CPU of each server for this duration")
	return cmd
}

func collectBundle(ctx context.Context, a *cli.App, file string, cpu time.Duration) (bundleView, error) {
	c, err := a.Context()
	if err != nil {
		return bundleView{}, err
	}
	var (
		mu     sync.Mutex
		files  = map[string][]byte{}
		failed error // most recent server error
		v      = bundleView{File: file, Missing: map[string]string{}}
	)
	servers, err := cli.DialAllServers(ctx, c)
	if err != nil {
		return v, err
	}
	defer servers.Close()
	servers.ForEach(ctx, cmp.Or(a.Flags.Timeout, cpu+collectTimeout), func(ctx context.Context, _ int, s cli.Server) {
		name, got, err := cmp.Or(s.Name, s.Address), map[string][]byte(nil), s.Err
		if err == nil {
			name, got, err = collectFrom(ctx, s.API, name, cpu)
		}
		mu.Lock()
		defer mu.Unlock()
		if err != nil {
			v.Missing[name] = render.Cause(err)
			failed = err
		}
		if len(got) > 0 {
			v.Servers = append(v.Servers, name)
		}
		for f, data := range got {
			files[path.Join(name, f)] = data
		}
	})
	if len(v.Servers) == 0 && errs.Code(failed) == codes.PermissionDenied {
		return v, failed
	}
	if len(v.Servers) == 0 {
		return v, errs.New(codes.Unavailable, "NO_SERVER", "failed to collect from any server: %v", v.Missing).WithHint("run 'trivet doctor' to diagnose the cluster")
	}
	slices.Sort(v.Servers)
	found, err := json.MarshalIndent(doctor.Diagnose(ctx, c, servers), "", "  ")
	if err != nil {
		return v, err
	}
	files["doctor.json"] = found
	files["version.txt"] = []byte(build.Version + "\n")
	v.Bytes, err = writeArchive(file, files, a.Now())
	return v, err
}

// collectFrom downloads one server's files. On error it also returns the files
// received so far.
func collectFrom(ctx context.Context, api operatorsvc.OperatorClient, addr string, cpu time.Duration) (name string, files map[string][]byte, err error) {
	name = addr
	if st, err := api.Status(ctx, &operatorv1.StatusRequest{}); err == nil && filepath.IsLocal(st.GetServer()) {
		name = st.GetServer()
	}
	stream, err := api.Collect(ctx, &operatorv1.CollectRequest{CpuProfile: int64(cpu)})
	if err != nil {
		return name, nil, err
	}
	parts := map[string]*bytes.Buffer{}
	defer func() {
		files = make(map[string][]byte, len(parts))
		for f, b := range parts {
			files[f] = b.Bytes()
		}
	}()
	for {
		part, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return name, nil, nil
		}
		if err != nil {
			return name, nil, err
		}
		// Prevent path traversal when the archive is extracted.
		if !filepath.IsLocal(part.GetName()) || strings.ContainsAny(part.GetName(), `/\`) {
			return name, nil, errs.Errorf(codes.DataLoss, "server %s sent invalid file name %q", name, part.GetName())
		}
		b := parts[part.GetName()]
		if b == nil {
			b = new(bytes.Buffer)
			parts[part.GetName()] = b
		}
		if b.Len()+len(part.GetData()) > maxBundleFile {
			return name, nil, errs.Errorf(codes.ResourceExhausted, "file %s from server %s exceeds %s", part.GetName(), name, render.Bytes(maxBundleFile))
		}
		b.Write(part.GetData())
	}
}

// writeArchive writes files to a new .tar.gz archive and returns its size.
func writeArchive(file string, files map[string][]byte, now time.Time) (int64, error) {
	var buf bytes.Buffer
	zw := gzip.NewWriter(&buf)
	tw := tar.NewWriter(zw)
	for _, name := range slices.Sorted(maps.Keys(files)) {
		h := &tar.Header{Name: path.Join("trivet-bundle", name), Mode: 0o600, Size: int64(len(files[name])), ModTime: now}
		if err := tw.WriteHeader(h); err != nil {
			return 0, fmt.Errorf("write %s: %w", file, err)
		}
		if _, err := tw.Write(files[name]); err != nil {
			return 0, fmt.Errorf("write %s: %w", file, err)
		}
	}
	if err := errors.Join(tw.Close(), zw.Close()); err != nil {
		return 0, fmt.Errorf("write %s: %w", file, err)
	}
	return int64(buf.Len()), cli.WriteNewFile(file, &buf)
}
