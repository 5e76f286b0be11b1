// Package profile implements "trivet profile", which shows where a workload spends CPU time.
package profile

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/durationpb"

	"trivet/client/modview"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/render"
	"trivet/internal/rows/rowprint"
	"trivet/internal/rows/stackprof"
	"trivet/local/browser"
	"trivet/local/profiling"
	profilev1 "trivet/proto/trivet/profile/v1"
)

const (
	// maxFunctions limits the table, except with -o wide.
	maxFunctions = 15
	// maxDuration and maxHertz are the limits of the nodes.
	maxDuration, maxHertz = 5 * time.Minute, 99
)

type command struct {
	app      *cli.App
	req      profilev1.RecordRequest
	duration time.Duration
	nodes    []string
	html     string
	files    rowprint.Options
}

// NewCommand returns the "trivet profile" command.
func NewCommand(a *cli.App) *cobra.Command {
	c := &command{app: a}
	cmd := &cobra.Command{
		Use:   "profile",
		Short: "Show where a workload spends CPU time",
		Long: `Sample the stacks of all pods of a workload and print the hottest functions.

It reads native code, Go, Python, Node.js, Java and other runtimes, and needs no
flag, agent or restart in the pods. SELF is the share of the samples in which a
function was running, and TOTAL includes its callees. CALLED FROM is the nearest
function of the application.

Unless you name a file, a flame graph is saved in the temporary directory, and
opened if there is a terminal and a display. The exit code is 1 if a pod or node
could not be sampled.

A workload requires the verb observe. A whole node or a process requires the
operator or debug role.`,
		Example: `  trivet profile -n shop -w checkout
  trivet profile -w checkout --for 1m --html cpu.html --pprof cpu.pb.gz
  trivet profile --node node-1 --pid 4711`,
		Args: cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if cmd.Flags().Changed("pid") && c.req.Pid == 0 {
				return render.Usagef("--pid 0 is not a process").WithHint("omit --pid to sample the whole node")
			}
			return c.run(cmd.Context())
		},
	}
	f := cmd.Flags()
	f.StringVarP(&c.req.Workload, "workload", "w", "", "Sample the pods of the workload with this `name`")
	f.StringVar(&c.req.Pod, "pod", "", "Sample only the workload's pod with this `name`")
	f.StringArrayVar(&c.nodes, "node", nil, "Sample only on this `node` (repeatable); without --workload, all its processes")
	f.Uint32Var(&c.req.Pid, "pid", 0, "Sample only the node's process with this `ID`")
	f.DurationVar(&c.duration, "for", profiling.ProfileDuration, "Sample for this `duration`, up to 5m")
	f.Uint32Var(&c.req.Hertz, "rate", profiling.ProfileHertz, "Take this `number` of samples for each second of CPU time, up to 99")
	f.StringVar(&c.html, "html", "", "Write a flame graph to this `file`")
	c.files.AddProfileFlags(f)
	cli.CompleteFlag(cmd, "workload", a.CompleteWorkloads())
	return cmd
}

func (c *command) validate(out *render.Printer) error {
	req := &c.req
	if kind, name, ok := strings.Cut(req.Workload, "/"); ok {
		return render.Usagef("profiles do not distinguish the workload kind %q", kind).WithHint("use -w %s", errs.ShellQuote(name))
	}
	switch {
	case req.Pid != 0 && (len(c.nodes) != 1 || req.Workload != ""):
		return render.Usagef("--pid requires one --node and no --workload")
	case req.Workload == "" && (len(c.nodes) == 0 || req.Pod != ""):
		return render.Usagef("no workload is selected").WithHint("use -w WORKLOAD, or as an operator --node NAME")
	case c.duration < time.Second || c.duration > maxDuration:
		return render.Usagef("--for must be between 1s and 5m")
	case req.Hertz < 1 || req.Hertz > maxHertz:
		return render.Usagef("--rate must be between 1 and %d", maxHertz)
	case c.html == "-":
		return render.Usagef("--html requires a file")
	}
	if err := rowprint.CheckWritable(c.html); err != nil {
		return render.Usagef("write flame graph: %w", err)
	}
	return c.files.CheckProfileFiles(out)
}

func (c *command) run(ctx context.Context) error {
	out := c.app.Printer()
	if err := c.validate(out); err != nil {
		return err
	}
	r, err := c.record(ctx, out)
	if err != nil {
		return err
	}
	if usesStdout := c.files.Pprof == "-" || c.files.Folded == "-"; !usesStdout {
		if err := render.Object(out, r, func(io.Writer) error { return writeFunctions(out, r) }); err != nil {
			return err
		}
	}
	if r.Samples > 0 {
		out.Notef("%s: %s.", r.Summary(), r.Gaps())
	} else {
		out.Notef("%s.", r.Summary())
	}
	if c.req.Pid != 0 {
		out.Notef("This covers the threads of the process, but no child processes. To include them, omit --pid or use -w.")
	}
	for _, line := range r.Advice() {
		out.Notef("%s", line)
	}
	for _, line := range r.Profile.Comments {
		out.Notef("Warning: %s", line)
	}
	if err := c.save(out, r); err != nil {
		return err
	}
	if len(r.Missed) > 0 {
		return render.PartialFailuref("the profile is incomplete")
	}
	return nil
}

func (c *command) record(ctx context.Context, out *render.Printer) (*profiling.Recording, error) {
	selected, err := c.app.Context()
	if err != nil {
		return nil, err
	}
	if c.req.Workload != "" {
		c.req.Namespace = cmp.Or(selected.Namespace, "default")
	}
	c.req.Duration = durationpb.New(c.duration)
	dialCtx, cancel := c.app.Timeout(ctx)
	defer cancel()
	pool, err := c.app.Dial(dialCtx)
	if err != nil {
		return nil, err
	}
	defer pool.Close()
	if out.Width > 0 {
		out.Notef("Sampling for %s...", c.duration)
	}
	ctx, cancel = c.app.TimeoutOr(ctx, c.duration+modview.ScanTimeout+time.Minute)
	defer cancel()
	return profiling.RecordProfile(ctx, modview.NewReader(pool, c.nodes, "trivet "+strings.Join(c.app.Args, " ")), &c.req)
}

func writeFunctions(out *render.Printer, r *profiling.Recording) error {
	functions := r.Functions
	if len(functions) == 0 {
		return nil
	}
	if out.Format != render.Wide {
		functions = functions[:min(len(functions), maxFunctions)]
	}
	return render.List(out, functions, 0, "functions", []render.Column[stackprof.Function]{
		{Name: "SELF", Value: func(f stackprof.Function) string { return r.Share(f.Self) }},
		{Name: "TOTAL", Value: func(f stackprof.Function) string { return r.Share(f.Total) }},
		{Name: "FUNCTION", Value: func(f stackprof.Function) string { return f.Name }},
		{Name: "CALLED FROM", Value: func(f stackprof.Function) string { return f.Caller }},
	})
}

// save writes the files that the flags name, or else a temporary flame graph.
func (c *command) save(out *render.Printer, r *profiling.Recording) error {
	named := c.html != "" || c.files.WantsProfile()
	switch {
	case r.Samples == 0 && named:
		return render.PartialFailuref("there are no samples, so no file was written")
	case r.Samples == 0, !named && out.Format.Structured():
		return nil
	}
	if err := c.files.WriteProfile(out, r.Profile); err != nil || (named && c.html == "") {
		return err
	}
	page, err := profiling.RenderFlameGraph(r.Profile)
	if err != nil {
		return fmt.Errorf("draw flame graph: %w", err)
	}
	var f *os.File
	if named {
		f, err = os.Create(c.html)
	} else {
		f, err = os.CreateTemp("", "trivet-profile-*.html")
	}
	if err == nil {
		_, err = f.Write(page)
		err = errors.Join(err, f.Close())
	}
	if err != nil {
		return fmt.Errorf("write flame graph: %w", err)
	}
	out.Notef("Flame graph: %s", f.Name())
	if !named && out.Width > 0 {
		// Without a browser, the user has the name of the file.
		if open, err := browser.OpenCommand(f.Name(), c.app.Getenv); err == nil && open.Start() == nil {
			_ = open.Process.Release()
		}
	}
	return nil
}
