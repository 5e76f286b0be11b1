package requests

import (
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/render"
	"trivet/local/requests/inspector"
)

// A saver implements "catch --save". It does nothing without a path.
type saver struct {
	path   string
	file   *inspector.HARFile
	failed bool // whether any request has failed
}

func (s *saver) open(a *cli.App) error {
	switch s.path {
	case "":
		return nil
	case "-":
		return render.Usagef("--save requires the name of a file").WithHint("to read the requests from standard output, use -o jsonl")
	}
	dir, err := a.StateDir()
	if err == nil {
		s.file, err = inspector.NewHARFile(dir, s.path)
	}
	return err
}

func (s *saver) add(d inspector.Detail) error {
	if s.file == nil {
		return nil
	}
	s.failed = s.failed || d.Failed()
	return s.file.Add(d.ID)
}

// report says what the file holds, however the catch has ended.
func (s *saver) report(a *cli.App) {
	if s.file == nil || s.file.Count == 0 {
		return
	}
	path := errs.ShellQuote(s.path)
	a.Printer().Notef("Saved %s to %s. Credentials are masked, but personal data is not.", countOf(s.file.Count, "request"), path)
	check := "--diff"
	if s.failed {
		check = "--expect 2xx"
	}
	a.Printer().Notef("To check your build: trivet replay %s %s", path, check)
}
