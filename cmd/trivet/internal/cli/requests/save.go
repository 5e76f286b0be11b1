package requests

import (
	"cmp"
	"fmt"
	"strings"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/http/httpcatch"
	"trivet/internal/output/outfile"
	"trivet/internal/stringsx"
	"trivet/local/requests/inspector"
	"trivet/local/requests/verdict"
)

// A saver implements "catch --save". It does nothing without a path.
type saver struct {
	path string
	file *inspector.HARFile
	// first is the position of the first request that can be replayed, from 1, and lacksSome is set if any cannot.
	first     int
	lacksSome bool
	// reads counts the requests that a replay of the whole file sends.
	reads int
	// hasGRPC is set if any request is a gRPC call. Only the replay can find out which of those are reads.
	hasGRPC bool
	// succeeded is set if any request has not failed. failedWrite is the position of the first possible write
	// that has, from 1.
	succeeded   bool
	failedWrite int
	// mayRedirect is set if a redirect can be a request's success, as for a form or a page.
	mayRedirect bool
	// hasGraphQLErrors is set if any response has them. --expect then notices the text that the catch has looked for.
	hasGraphQLErrors bool
}

func (s *saver) open(a *cli.App) error {
	if s.path == "" {
		return nil
	}
	if err := outfile.RefuseStdout("--save", s.path); err != nil {
		return errs.From(err).WithHint("name a file; to read the requests from standard output, use -o jsonl")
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
	if err := s.file.Add(d.ID); err != nil {
		return err
	}
	s.note(d)
	return nil
}

// note takes account of the last request of the file.
func (s *saver) note(d inspector.Detail) {
	if d.Unreplayable != "" {
		s.lacksSome = true
		return
	}
	s.first = cmp.Or(s.first, s.file.Count)
	h := d.Request.Header
	fromBrowser := strings.Contains(h.Get("accept"), "text/html") || strings.Contains(h.Get("content-type"), "form")
	s.mayRedirect = s.mayRedirect || d.Status/100 == 3 || fromBrowser
	s.succeeded = s.succeeded || !verdict.HasFailed(d)
	s.hasGraphQLErrors = s.hasGraphQLErrors || verdict.HasGraphQLErrors(d)
	s.hasGRPC = s.hasGRPC || d.GRPCStatus != ""
	if new(verdict.Rules).IsRead(d) {
		s.reads++
	} else if verdict.HasFailed(d) {
		s.failedWrite = cmp.Or(s.failedWrite, s.file.Count)
	}
}

// finish closes the file and says what it holds, however the catch has ended.
func (s *saver) finish(a *cli.App, c client.Catch) error {
	if s.file == nil || s.file.Count == 0 {
		return nil
	}
	path := errs.ShellQuote(s.path)
	if err := s.file.Close(); err != nil {
		return fmt.Errorf("%s has its requests, but a credential of one may be unmasked in an earlier one: %w", path, err)
	}
	a.Printer().Notef("Saved %s to %s. It is your callers' data: only the credentials that trivet recognized are masked.",
		stringsx.Count(s.file.Count, "request"), path)
	if advice := s.suggestCheck(c); advice != "" {
		a.Printer().Notef("%s", advice)
	}
	return nil
}

// suggestCheck returns the next step, or "" if no request can be replayed. It never repeats a write that has
// succeeded without saying so, nor several.
func (s *saver) suggestCheck(c client.Catch) string {
	if s.first == 0 {
		return ""
	}
	name, flags, caution := s.path, " --diff", ""
	// In a mixed file, some failures are the right answers, such as a 404.
	onlyFailures := !s.succeeded || s.failedWrite > 0
	switch {
	case (c.ResponseText != "" && !s.hasGraphQLErrors) || c.SlowerThan > 0:
		flags = "" // either check would pass while the bug is there
	case onlyFailures && s.mayRedirect:
		flags = " --expect 2xx," + string(httpcatch.Redirects)
	case onlyFailures:
		flags = " --expect 2xx"
	}
	onlyWrites := s.reads == 0 && (!s.hasGRPC || s.file.Count == 1)
	if s.failedWrite == 0 && onlyWrites {
		caution = " (this repeats a possible write, with its caller's credentials)"
	}
	// A check of the whole file could not pass without a failure that cannot be sent.
	namesOne := s.failedWrite > 0 || onlyWrites || (s.lacksSome && onlyFailures)
	if s.file.Count > 1 && namesOne {
		name += fmt.Sprint("#", cmp.Or(s.failedWrite, s.first))
	}
	return fmt.Sprintf("To check your build%s: trivet replay %s%s", caution, errs.ShellQuote(name), flags)
}
