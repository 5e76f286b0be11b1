package main

import (
	"cmp"
	"io/fs"
	"path"
	"regexp"
	"strings"

	"sigs.k8s.io/yaml"
)

var (
	codeSpan = regexp.MustCompile("`([^`]+)`")
	// shownWord matches a word as code, as a JSON string, as a flag, or in the first column of a listing or table.
	shownWord = regexp.MustCompile("`([\\w./-]+)`" + `|"([\w./-]+)"|(--[\w-]+)|^([\w./-]+)  |^\| ([a-z_]+) `)
	// protoLink matches the API guide's link to a service that is not internal.
	protoLink      = regexp.MustCompile(`\]\(\.\./\.\./(proto/trivet/[\w/]+)\)`)
	flagSyntax     = regexp.MustCompile(`^(?:(-\w), )?(--[\w-]+)(.*)`)
	statedDefault  = regexp.MustCompile(`\(default (.*)\)$|Defaults to (` + "`[^`]+`" + `)`)
	backtickedWord = regexp.MustCompile("`([a-z_]+)`")
)

// readDocs reads the user docs. Other checks keep the pages of docs/reference true to the code.
func (s *surface) readDocs(tree fs.FS) error {
	patterns := []string{"README.md", "docs/guides/*.md", "docs/tutorials/*.md", "docs/reference/*.md", "modules/*/module.yaml"}
	for _, pattern := range patterns {
		files, _ := fs.Glob(tree, pattern) // the patterns are valid
		for _, file := range files {
			data, err := fs.ReadFile(tree, file)
			if err != nil {
				return err
			}
			if path.Ext(file) == ".md" {
				s.readPage(path.Base(file), string(data))
			} else if err := s.readModule(data); err != nil {
				return err
			}
		}
	}
	return nil
}

func (s *surface) readPage(page, text string) {
	var heading string
	var columns []string
	for line := range strings.SplitSeq(text, "\n") {
		if page == "metrics.md" && strings.HasPrefix(line, "| `trivet_") && !strings.Contains(line, "**Stable.**") {
			continue
		}
		for _, word := range submatches(shownWord, line) {
			s.shown[word] = true
		}
		if page == "api.md" {
			s.sdk = append(s.sdk, submatches(protoLink, line)...)
		}
		if page == "cli.md" {
			s.readCommand(page, heading, line)
		}
		switch {
		case strings.HasPrefix(line, "##"):
			heading, columns = strings.TrimLeft(line, "# "), nil
		case !strings.HasPrefix(line, "| "):
		case strings.HasPrefix(line, "| `"):
			s.readRow(page, heading, columns, splitCells(line))
		default:
			columns = splitCells(line)
		}
	}
}

// readCommand reads a line of the CLI reference that names a command, or the aliases of the one in heading.
func (s *surface) readCommand(page, heading, line string) {
	if strings.HasPrefix(line, "##") && strings.Contains(line, "# trivet ") {
		s.promise(page, strings.TrimLeft(line, "# "))
	}
	if aliases, ok := strings.CutPrefix(line, "Aliases: "); ok {
		parent := heading[:strings.LastIndex(heading, " ")+1]
		for alias := range strings.FieldsSeq(aliases) {
			s.promise(page, parent+strings.TrimRight(alias, ",."))
		}
	}
}

// readRow reads a row of a table in the reference whose first cell has one or more names.
func (s *surface) readRow(page, heading string, columns, cells []string) {
	row := map[string]string{}
	for i, column := range columns[:min(len(columns), len(cells))] {
		row[strings.ToLower(column)] = cells[i]
	}
	stated := "default " + cmp.Or(append(submatches(statedDefault, row["description"]), "none")...)
	if row["default"] != "" {
		stated = "default " + row["default"]
	}
	for _, name := range codeSpans(cells[0]) {
		switch page {
		case "cli.md":
			if m := flagSyntax.FindStringSubmatch(name); m != nil {
				command := strings.Replace(heading, "Global flags", "trivet", 1)
				s.promise(page, command+" "+m[2], label("shorthand", m[1]), "syntax "+m[2]+m[3], stated)
			}
		case "configuration.md":
			s.promise("configuration.md, "+heading, name, label("type", row["type"]), label("scope", row["scope"]), stated)
		case "metrics.md":
			s.promise(page, name, "type "+row["type"])
			for _, word := range submatches(backtickedWord, row["labels"]+row["meaning"]) {
				s.promise(page, name, "label or value "+word)
			}
		case "reasons.md":
			s.promise(page, name)
		case "roles.md":
			for _, role := range []string{"viewer", "debug", "client", "operator"} {
				s.record(page, fact{heading + "/" + name, "allowed for " + role + ": " + row[role]}, row[role] == "yes")
			}
		}
	}
}

// readModule reads the manifest of a built-in module, whose tables the guides query.
func (s *surface) readModule(data []byte) error {
	type table struct {
		Name    string
		Columns []struct {
			Name   string
			Hidden bool
		}
	}
	var manifest struct {
		table
		Tables    []table
		Metrics   []struct{ Name, Type string }
		ParamHelp map[string]string
	}
	if err := yaml.Unmarshal(data, &manifest); err != nil {
		return err
	}
	const origin = "built-in modules"
	s.promise(origin, manifest.Name)
	for _, t := range append(manifest.Tables, manifest.table) {
		for _, c := range t.Columns {
			if !c.Hidden {
				s.promise(origin, t.Name+"."+c.Name)
			}
		}
	}
	for _, m := range manifest.Metrics {
		s.promise(origin, manifest.Name+" metric "+m.Name, "type "+m.Type)
	}
	for param := range manifest.ParamHelp {
		s.promise(origin, manifest.Name+" parameter "+param)
	}
	return nil
}

func splitCells(line string) []string {
	cells := strings.Split(strings.ReplaceAll(strings.Trim(line, "|"), `\|`, "/"), "|")
	for i, cell := range cells {
		cells[i] = strings.TrimSpace(cell)
	}
	return cells
}

// label returns a detail such as "type string", or "" if there is no value.
func label(what, value string) string {
	if value == "" {
		return ""
	}
	return what + " " + value
}

func codeSpans(text string) []string { return submatches(codeSpan, text) }

// submatches returns the first group that is not empty of each match.
func submatches(re *regexp.Regexp, text string) (all []string) {
	for _, m := range re.FindAllStringSubmatch(text, -1) {
		all = append(all, cmp.Or(m[1:]...))
	}
	return all
}
