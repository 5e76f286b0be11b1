//go:build linux

package main

import (
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"strings"
	"text/template"

	"github.com/invopop/jsonschema"
	"go.yaml.in/yaml/v3"

	"trivet/client"
	"trivet/cluster"
	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/intercept"
	"trivet/node"
	"trivet/node/workload"
)

//go:embed configuration.md.tmpl
var configurationTemplate string

func renderConfiguration(p *page) error {
	p.title("Configuration reference", "doc tags, values.yaml and cmd/trivet/internal/docgen")
	return template.Must(template.New("").Funcs(template.FuncMap{
		"serverSchema":   reflectSchema[cluster.ConfigFile],
		"nodeSchema":     reflectSchema[node.Config],
		"workloadSchema": reflectSchema[workload.Document],
		"contextSchema":  reflectSchema[client.File],
		"readFile":       os.ReadFile,
		"schemaTable":    schemaTable,
		"valuesTable":    valuesTable,
		"projectTable":   projectTable,
		"variableTable":  variableTable,
	}).Parse("\n"+configurationTemplate)).Execute(p, nil)
}

func formatTable(rows [][]string, header ...string) string {
	var p page
	p.table(rows, header...)
	return strings.TrimSpace(p.String())
}

// checkDescribed returns an error for each row whose last cell is empty.
func checkDescribed(rows [][]string, source string) (err error) {
	for _, row := range rows {
		if row[len(row)-1] == "" {
			err = errors.Join(err, fmt.Errorf("%s needs %s", row[0], source))
		}
	}
	return err
}

// schemaTable lists the keys in a result of [reflectSchema].
func schemaTable(s *jsonschema.Schema) (string, error) {
	rows := schemaRows("", s)
	return formatTable(rows, "Key", "Type", "Description"), checkDescribed(rows, "a doc tag")
}

func schemaRows(prefix string, object *jsonschema.Schema) (rows [][]string) {
	if object == nil || object.Properties == nil {
		return nil
	}
	for pair := object.Properties.Oldest(); pair != nil; pair = pair.Next() {
		key, s := prefix+pair.Key, pair.Value
		text := escape(s.Description)
		if s.Default != nil && text != "" {
			value, _ := json.Marshal(s.Default) // a configuration value
			text += " Defaults to " + code(strings.Trim(string(value), `"`)) + "."
		}
		rows = append(rows, []string{code(key), schemaType(s), text})
		rows = slices.Concat(rows, schemaRows(key+".", s), schemaRows(key+"[].", s.Items))
	}
	return rows
}

func schemaType(s *jsonschema.Schema) string {
	switch {
	case s.Items != nil:
		return "list of " + schemaType(s.Items) + "s"
	case s.Type == "object" && s.Properties == nil:
		return "map of " + schemaType(s.AdditionalProperties) + "s"
	case len(s.Examples) > 0: // only durations have examples
		return "duration"
	}
	return s.Type
}

// valuesTable lists the values of a chart, each with the comment above it.
func valuesTable(data []byte) (string, error) {
	var doc yaml.Node
	if err := yaml.Unmarshal(data, &doc); err != nil {
		return "", err
	}
	rows := valueRows("", doc.Content[0])
	return formatTable(rows, "Value", "Default", "Description"), checkDescribed(rows, "a comment in values.yaml")
}

func valueRows(prefix string, mapping *yaml.Node) (rows [][]string) {
	for pair := range slices.Chunk(mapping.Content, 2) {
		key, value := prefix+pair[0].Value, pair[1]
		text := escape(strings.ReplaceAll("\n"+pair[0].HeadComment, "\n#", " ")[1:])
		if !isSection(value) {
			value.Style |= yaml.FlowStyle
			out, _ := yaml.Marshal(value) // it was decoded from YAML
			rows = append(rows, []string{code(key), code(strings.TrimSpace(string(out))), text})
			continue
		}
		if text != "" {
			rows = append(rows, []string{code(key), "", text})
		}
		rows = append(rows, valueRows(key+".", value)...)
	}
	return rows
}

// isSection reports whether n has comments inside. Otherwise it is shown as one value.
func isSection(n *yaml.Node) bool {
	isDocumented := func(c *yaml.Node) bool { return c.HeadComment != "" || isSection(c) }
	return n.Kind == yaml.MappingNode && slices.ContainsFunc(n.Content, isDocumented)
}

// projectTable lists the flags that trivet.yaml may set.
func projectTable() string {
	root := newRoot(io.Discard)
	allowed, usage := intercept.ProjectKeys(root), map[string]string{"workload": "The workload, unless the command names one"}
	for _, cmd := range append(descendants(root), root) {
		// Only the commands that read trivet.yaml have --trust. The flags of catch are no keys, except one that intercept has too.
		if cmd != root && (cmd.Flags().Lookup("trust") == nil || cmd.Name() == "catch") {
			continue
		}
		for _, f := range ownFlags(cmd) {
			if allowed[f.Name] && usage[f.Name] == "" {
				usage[f.Name] = flagUsage(f)
			}
		}
	}
	var rows [][]string
	for _, key := range slices.Sorted(maps.Keys(usage)) {
		scope := "command"
		if intercept.IsInterceptKey(key) {
			scope = "intercept"
		}
		rows = append(rows, []string{code(key), scope, escape(usage[key])})
	}
	return formatTable(rows, "Key", "Scope", "Description")
}

// variableTable lists the variables that set global flags.
func variableTable() string {
	var rows [][]string
	root := newRoot(io.Discard)
	for _, f := range ownFlags(root) {
		isGlobal := root.PersistentFlags().Lookup(f.Name) != nil // unlike --version
		if isGlobal && f.Name != "help" {
			rows = append(rows, []string{code(cli.FlagVariable(f.Name)), escape(flagUsage(f))})
		}
	}
	return formatTable(rows, "Variable", "Description")
}
