package modbundle

import (
	"bytes"
	"encoding/json"
	"errors"

	"go.yaml.in/yaml/v3"
)

// Encode returns m as the text of module.yaml, with a line for each program and
// column. Equal manifests have equal encodings.
func (m *Manifest) Encode() ([]byte, error) {
	// The detour through JSON applies the struct tags and keeps the field order.
	raw, err := json.Marshal(m)
	if err != nil {
		return nil, err
	}
	var doc yaml.Node
	if err := yaml.Unmarshal(raw, &doc); err != nil {
		return nil, err
	}
	setStyle(&doc, 0)
	var out bytes.Buffer
	enc := yaml.NewEncoder(&out)
	enc.SetIndent(2)
	err = errors.Join(enc.Encode(&doc), enc.Close())
	return out.Bytes(), err
}

func setStyle(n *yaml.Node, depth int) {
	const flowDepth = 3 // below the document, the manifest and its lists
	switch {
	case n.Kind != yaml.ScalarNode && depth < flowDepth:
		n.Style = 0
	case n.Tag == "!!str":
		// Marshal quotes words such as "on" and "y", which YAML 1.1 reads as booleans.
		if text, _ := yaml.Marshal(n.Value); string(text) == n.Value+"\n" {
			n.Style = 0
		}
	}
	for i, child := range n.Content {
		if depth == 1 && i%2 == 1 && n.Content[i-1].Value == "tables" {
			setStyle(child, 0) // each table is laid out like the manifest
		} else {
			setStyle(child, depth+1)
		}
	}
}
