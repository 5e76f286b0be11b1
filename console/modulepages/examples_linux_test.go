package modulepages

import (
	"strings"
	"testing"

	"trivet/client/rows/query"
	"trivet/modules"
	"trivet/test/kit/fakemanager"
	"trivet/test/kit/rowtest"
)

func TestExamplesFitTheirModules(t *testing.T) {
	manager := fakemanager.New(t, 1)
	node, reader := rowtest.AddNode(t, manager, "node-1"), rowtest.NewReader(t, manager)
	for module, list := range examples {
		b, err := modules.Bundle(module)
		if err != nil {
			t.Fatal(err)
		}
		var schema []string
		for _, c := range b.Manifest.Schema().WithPodNames()[1:] {
			schema = append(schema, c.Name+":"+string(c.Type))
		}
		node.Start(module, strings.Join(schema, " "))
		for _, e := range list {
			if _, err := query.Run(t.Context(), reader, query.Request{SQL: e.SQL}); err != nil {
				t.Errorf("%s: %v", e.Title, err)
			}
		}
	}
}
