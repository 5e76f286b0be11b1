//go:build linux

package main

import (
	"encoding/json"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"trivet/internal/config"
)

type raftSection struct {
	ElectionTimeout config.Duration `json:"electionTimeout"`
	Multiplier      int             `json:"multiplier"`
}

type common struct {
	DataDir string `json:"dataDir"`
}

type serverFile struct {
	common
	Listen  string            `json:"listen"`
	Peers   []peer            `json:"peers"`
	Tags    []string          `json:"tags"`
	Labels  map[string]string `json:"labels"`
	Raft    raftSection       `json:"raft"`
	Verbose bool              `json:"verbose"`
}

type peer struct {
	Name    string `json:"name"`
	Address string `json:"address"`
}

func (f *serverFile) SetDefaults() {
	f.Listen = ":7400"
	f.Raft = raftSection{ElectionTimeout: config.Duration(500 * time.Millisecond), Multiplier: 1}
}

func TestSchemaListsEveryKeyWithTypeAndDefault(t *testing.T) {
	t.Parallel()
	raw, err := json.Marshal(reflectSchema[serverFile]())
	if err != nil {
		t.Fatal(err)
	}
	var got map[string]any
	if err := json.Unmarshal(raw, &got); err != nil {
		t.Fatal(err)
	}
	properties := got["properties"].(map[string]any)
	want := map[string]any{
		"dataDir": map[string]any{"type": "string"},
		"listen":  map[string]any{"type": "string", "default": ":7400"},
		"peers": map[string]any{"type": "array", "items": map[string]any{
			"type": "object", "additionalProperties": false, "properties": map[string]any{
				"name": map[string]any{"type": "string"}, "address": map[string]any{"type": "string"},
			},
		}},
		"tags":   map[string]any{"type": "array", "items": map[string]any{"type": "string"}},
		"labels": map[string]any{"type": "object", "additionalProperties": map[string]any{"type": "string"}},
		"raft": map[string]any{"type": "object", "additionalProperties": false, "properties": map[string]any{
			"electionTimeout": map[string]any{"type": "string", "examples": []any{"500ms", "2h"}, "default": "500ms"},
			"multiplier":      map[string]any{"type": "integer", "default": 1.0},
		}},
		"verbose": map[string]any{"type": "boolean"},
	}
	if diff := cmp.Diff(want, properties); diff != "" {
		t.Errorf("schema (-want +got):\n%s", diff)
	}
	if got["additionalProperties"] != false {
		t.Error("schema allows unknown keys")
	}
}
