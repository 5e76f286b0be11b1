package rowprint

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/render"
	"trivet/internal/rows/stackprof"
	"trivet/rowset"
)

func (p *Printer) addStacks(b rowset.Block) error {
	if err := p.profile.AddRows(b); err != nil {
		return render.Usagef("profile is incomplete: %w", err).WithHint("select a shorter time, a namespace or a workload")
	}
	return nil
}

// CheckProfileFiles returns an error if [Options.SaveProfile] is bound to fail, so
// that no recording is wasted. It leaves existing files unchanged.
func (o *Options) CheckProfileFiles(out *render.Printer) error {
	switch {
	case o.Pprof != "" && filepath.Clean(o.Pprof) == filepath.Clean(o.Folded):
		return render.Usagef("--pprof and --folded name the same file")
	case o.Pprof == "-" && out.Width > 0:
		return render.Usagef("a pprof profile cannot be written to a terminal").WithHint("use --pprof FILE")
	case (o.Pprof == "-" || o.Folded == "-") && out.Format.Structured():
		return render.Usagef("a profile cannot be printed as %s", out.Format).WithHint("use --pprof FILE or --folded FILE, or omit -o")
	}
	if err := cmp.Or(CheckWritable(o.Pprof), CheckWritable(o.Folded)); err != nil {
		return render.Usagef("write profile: %w", err)
	}
	return nil
}

// CheckWritable returns an error if a file cannot be created at path, unless that is "" or "-".
func CheckWritable(path string) error {
	if path == "" || path == "-" {
		return nil
	}
	info, statErr := os.Lstat(path)
	if statErr == nil && !info.Mode().IsRegular() && !info.IsDir() {
		return nil // closing a pipe would end its reader
	}
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE, 0o666)
	if err != nil {
		return err
	}
	if err := f.Close(); err != nil || !errors.Is(statErr, os.ErrNotExist) {
		return err
	}
	return os.Remove(path)
}

// SaveProfile writes p to o.Pprof and o.Folded. An empty profile is an error.
func (o *Options) SaveProfile(out *render.Printer, p *stackprof.Profile) error {
	if len(p.Samples()) == 0 {
		return errs.Errorf(codes.NotFound, "no samples were recorded, so no profile was written").WithHint("select a longer time or fewer filters")
	}
	if err := o.WriteProfile(out, p); err != nil {
		return err
	}
	for _, comment := range p.Comments {
		out.Notef("Warning: %s", comment)
	}
	q := p.Quality()
	out.Notef("wrote %d samples: %s", q.Samples, q)
	if q.Unnamed > q.Samples/10 {
		out.Notef("a module's frames have no name if the process ended before its stack was read, or lacks frame pointers or symbols; " +
			"for CPU time, 'trivet profile' needs no frame pointers")
	}
	if q.NoStack > q.Samples/10 {
		out.Notef("a parameter may turn stacks on, as --param collect-ustack=true does for gadgets; 'trivet module inspect' lists them")
	}
	if o.Pprof != "" && o.Pprof != "-" {
		out.Notef("to see the flame graph, run: go tool pprof -http=localhost: %s", errs.ShellQuote(o.Pprof))
	}
	return nil
}

// WriteProfile is like [Options.SaveProfile], but neither checks nor describes p.
func (o *Options) WriteProfile(out *render.Printer, p *stackprof.Profile) error {
	if err := errors.Join(saveFile(out, o.Pprof, p.WritePprof), saveFile(out, o.Folded, p.WriteFolded)); err != nil {
		return fmt.Errorf("write profile: %w", err)
	}
	return nil
}

func saveFile(out *render.Printer, path string, write func(io.Writer) error) error {
	switch path {
	case "":
		return nil
	case "-":
		return write(out.Out)
	}
	f, err := os.Create(path)
	if err != nil {
		return err
	}
	return cmp.Or(write(f), f.Close())
}
