package requests

import (
	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/render"
	"trivet/local/requests/inspector"
	"trivet/local/requests/verdict"
)

// A saver implements "catch --save". It does nothing without a path.
type saver struct {
	path   string
	file   *inspector.HARFile
	failed bool // whether any request has failed
	writes bool // whether any request is a possible write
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
	s.writes = s.writes || verdict.IsWrite(d.Method)
	return s.file.Add(d.ID)
}

// report says what the file holds, however the catch has ended.
func (s *saver) report(a *cli.App, c client.Catch) {
	if s.file == nil || s.file.Count == 0 {
		return
	}
	path := errs.ShellQuote(s.path)
	a.Printer().Notef("Saved %s to %s. Credentials are masked, but personal data is not.", countOf(s.file.Count, "request"), path)
	a.Printer().Notef("To check your build: trivet replay %s%s", path, s.suggestFlags(c))
}

// suggestFlags returns the flags for a replay of the file, each after a space.
func (s *saver) suggestFlags(c client.Catch) (flags string) {
	switch {
	case c.ResponseText != "" || c.SlowerThan > 0:
		// Either check would pass while the bug is there.
	case s.failed:
		flags = " --expect 2xx"
	default:
		flags = " --diff"
	}
	if s.writes && s.file.Count > 1 {
		flags += " --writes"
	}
	return flags
}
