package config

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"
)

// Limits on a YAML document. Real ones are far below them.
const (
	// maxAliasBytes limits the text that aliases add, where each value also counts as nodeBytes.
	maxAliasBytes, nodeBytes = 16 << 20, 16
	maxDepth                 = 100
	// maxKeys limits a mapping, because the library compares each key with every other.
	maxKeys = 10_000
)

// Tags that the library gives to scalars.
const nullTag, stringTag = "!!null", "!!str"

// ParseYAML returns the only document of data, which is a null scalar if there is none. Its
// aliases are resolved, and its keys are text as written. Errors have one line.
func ParseYAML(data []byte) (*yaml.Node, error) {
	root := &yaml.Node{Kind: yaml.ScalarNode, Tag: nullTag}
	decoder := yaml.NewDecoder(bytes.NewReader(data))
	for isFirst := true; ; isFirst = false {
		var doc yaml.Node
		switch err := decoder.Decode(&doc); {
		case errors.Is(err, io.EOF):
			return root, new(expansion).resolve(root, 0, false)
		case err != nil:
			return nil, yamlCause(err)
		case isFirst:
			root = doc.Content[0]
		case doc.Content[0].Tag != nullTag: // a last "---" only begins an empty one
			return nil, fmt.Errorf("line %d: multiple YAML documents are not supported", doc.Line)
		}
	}
}

// UnmarshalYAML is like [ParseYAML], but decodes the document into v, by its yaml tags. It ignores
// unknown keys, as the files of other programs need.
func UnmarshalYAML(data []byte, v any) error {
	root, err := ParseYAML(data)
	if err != nil {
		return err
	}
	if err := root.Decode(v); err != nil {
		return yamlCause(err)
	}
	return nil
}

// An expansion counts what the aliases of a document add to it.
type expansion struct{ bytes int }

// resolve replaces the aliases in n by their anchors, whose content they then share.
func (e *expansion) resolve(n *yaml.Node, depth int, isRepeated bool) error {
	if n.Kind == yaml.AliasNode {
		*n, isRepeated = *n.Alias, true
	}
	if isRepeated {
		e.bytes += nodeBytes + len(n.Value)
	}
	switch {
	case e.bytes > maxAliasBytes:
		return fmt.Errorf("line %d: aliases exceed the limit of %d MiB", n.Line, maxAliasBytes>>20)
	case depth > maxDepth: // also an anchor that contains its own alias
		return fmt.Errorf("line %d: the nesting exceeds the limit of %d levels", n.Line, maxDepth)
	case n.Kind == yaml.MappingNode && len(n.Content) > 2*maxKeys:
		return fmt.Errorf("line %d: the mapping exceeds the limit of %d keys", n.Line, maxKeys)
	}
	for i, child := range n.Content {
		if err := e.resolve(child, depth+1, isRepeated); err != nil {
			return err
		}
		if n.Kind == yaml.MappingNode && i%2 == 0 && child.Tag == nullTag {
			child.Tag = stringTag // the library would drop a variable named NULL
		}
	}
	return nil
}

// yamlCause puts an error on one line, without the library's prefixes.
func yamlCause(err error) error {
	text := strings.TrimPrefix(strings.TrimPrefix(err.Error(), "yaml: "), "unmarshal errors:")
	return errors.New(strings.Join(strings.Fields(text), " "))
}

// ParseBool is like [strconv.ParseBool], but also takes YAML's words, such as yes and off.
func ParseBool(text string) (bool, error) {
	switch strings.ToLower(text) {
	case "y", "yes", "on":
		return true, nil
	case "n", "no", "off":
		return false, nil
	}
	return strconv.ParseBool(text)
}
