package daemon

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/module"
	"trivet/internal/errs"
	"trivet/internal/flame"
	"trivet/internal/modbundle"
	"trivet/modules"
	kernel "trivet/node/module/ebpf"
	"trivet/node/module/instance"
	"trivet/node/module/row"
	"trivet/node/module/symbols"
)

func newModuleRunCmd(a *cli.App) *cobra.Command {
	var during time.Duration
	var most uint64
	var drawing string
	cmd := &cobra.Command{
		Use:   "run MODULE",
		Short: "Run a module on this machine and show its rows (root)",
		Long: `Run a module on this machine and show its rows, until interrupted. MODULE is a bundle, a
folder with sources, or one of those that come with trivet: ` + strings.Join(modules.Names(), ", ") + `.
No server is needed. At the end it says what has become of all events.`,
		Example: `  trivet module run exec-snoop
  trivet module run ./my-module --for 10s -o jsonl
  trivet module run cpu-profile --for 10s --svg busy.svg`,
		Args: cli.OneArg("a module"),
		PreRunE: func(cmd *cobra.Command, _ []string) error {
			if err := a.RequireStreamingFormat(cmd); err != nil {
				return err
			}
			return needRoot()
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			b, _, err := module.Load(cmd.Context(), args[0])
			if err != nil {
				return err
			}
			if drawing != "" && !slices.ContainsFunc(b.Manifest.Columns, isStack) {
				return cli.Usagef("module %s has no stacks to draw", b.Manifest.Name).WithHint("cpu-profile has")
			}
			ctx, cancel := context.WithCancel(cmd.Context())
			defer cancel()
			if during > 0 {
				ctx, cancel = context.WithTimeout(ctx, during)
				defer cancel()
			}
			return runModule(ctx, a, b, most, drawing)
		},
	}
	cmd.Flags().DurationVar(&during, "for", 0, "end after this time")
	cmd.Flags().StringVar(&drawing, "svg", "", "draw the stacks of all rows into this `file` instead of showing them")
	cmd.Flags().Uint64Var(&most, "max-rows", 0, "end after so many rows")
	return cmd
}

// needRoot returns an error for others.
func needRoot() error {
	if os.Getuid() != 0 {
		return errs.New(codes.PermissionDenied, "NEEDS_ROOT", "only root can load programs into the kernel").WithHint("use sudo")
	}
	return nil
}

// CheckModule finds out whether a module would run on this machine.
func CheckModule(ctx context.Context, a *cli.App, b *modbundle.Bundle) error {
	if err := needRoot(); err != nil {
		return err
	}
	err := instance.Check(ctx, instance.Config{Bundle: b, Loader: kernel.NewLoader(), Log: moduleLogger(a)})
	return notHere(b, err)
}

// notHere adds to an error of the kernel which module it is about; nil stays nil.
func notHere(b *modbundle.Bundle, err error) error {
	if err == nil {
		return nil
	}
	return errs.New(errs.Code(err), errs.Reason(err), "module %s does not run here: %w", b.Manifest.Name, err)
}

// moduleLogger returns a function that prints a module's log lines to standard error.
func moduleLogger(a *cli.App) func(string) {
	return func(line string) { a.Printer().Notef("%s", line) }
}

func isStack(c modbundle.Column) bool {
	of, _, _ := c.Type.Array()
	return of == modbundle.UserStack || of == modbundle.KernelStack
}

// runModule shows rows until ctx ends, or most are there. If drawing is not empty their
// stacks are drawn into that file instead.
func runModule(ctx context.Context, a *cli.App, b *modbundle.Bundle, most uint64, drawing string) error {
	p := &rowPrinter{RowTable: module.RowTable{App: a, Columns: b.Manifest.Columns}, layout: row.NewLayout(b.Manifest), most: most, full: make(chan struct{})}
	p.layout.Symbols = symbols.New()
	if drawing != "" {
		p.stacks = new(flame.Counter)
	}
	i, err := instance.Start(ctx, instance.Config{Bundle: b, Loader: kernel.NewLoader(), Sink: p.rows, Log: moduleLogger(a)})
	if err != nil {
		return notHere(b, err)
	}
	select {
	case <-ctx.Done():
	case <-p.full:
	case <-i.Done():
	}
	err = i.Stop()
	l := i.Counters()
	a.Printer().Notef("%d events: %d used, %d lost because nobody kept up, %d of no use; %d rows", l.Produced, l.Processed, l.Dropped, l.Failed, l.Rows)
	if p.stacks != nil {
		err = errors.Join(err, drawStacks(drawing, p.stacks))
	}
	return err
}

func drawStacks(path string, stacks *flame.Counter) error {
	f, err := os.Create(path)
	if err != nil {
		return err
	}
	return errors.Join(flame.WriteSVG(f, fmt.Sprintf("%d samples", stacks.Total()), stacks.Frames()), f.Close())
}

// rowPrinter shows the rows of a module on this machine, or counts their stacks.
type rowPrinter struct {
	module.RowTable
	layout *row.Layout
	most   uint64
	shown  uint64
	// stacks, if it is not nil, gets the rows instead of the user.
	stacks *flame.Counter
	full   chan struct{}
	once   sync.Once
}

func (p *rowPrinter) rows(b []byte) {
	clock := row.Now()
	for ; len(b) >= p.layout.Size && (p.most == 0 || p.shown < p.most); b = b[p.layout.Size:] {
		values := p.layout.Values(b[:p.layout.Size], clock)
		if p.stacks != nil {
			p.stacks.Add(p.stack(values))
		} else {
			p.Print(values)
		}
		p.shown++
	}
	if p.most > 0 && p.shown == p.most {
		p.once.Do(func() { close(p.full) })
	}
}

// stack is that of a row: the command, and all stacks that it has.
func (p *rowPrinter) stack(values []any) string {
	var all []string
	for i, c := range p.Columns {
		if text, ok := values[i].(string); ok && text != "" && (isStack(c) || c.Name == "command") {
			all = append(all, text)
		}
	}
	return strings.Join(all, ";")
}
