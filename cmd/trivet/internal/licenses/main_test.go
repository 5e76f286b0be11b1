package main

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestFilesCoverTheBinary(t *testing.T) {
	dir := t.TempDir()
	t.Chdir("../../../..")
	if err := run(dir, "v1.2.3", []string{"linux"}); err != nil {
		t.Fatal(err)
	}
	for file, wants := range map[string][]string{
		"LICENSE":             {"Apache License"},
		"THIRD_PARTY_NOTICES": {"== stdlib@go", "== github.com/hashicorp/raft@v", "== uplot@1.", "GNU GENERAL PUBLIC LICENSE"},
		"sbom.cdx.json": {
			`"version": "v1.2.3"`, "GPL-2.0", `"pkg:golang/stdlib@1.`, `"pkg:golang/github.com/hashicorp/raft@v`, `"pkg:npm/%40dagrejs/dagre@3.`,
		},
	} {
		text, err := os.ReadFile(filepath.Join(dir, file))
		if err != nil {
			t.Fatal(err)
		}
		for _, want := range wants {
			if !strings.Contains(string(text), want) {
				t.Errorf("%s lacks %q", file, want)
			}
		}
	}
}

func TestModuleWithoutLicenseFails(t *testing.T) {
	var p listedPackage
	if err := json.Unmarshal([]byte(`{"Module": {"Path": "example.com/bare", "Version": "v1.0.0"}}`), &p); err != nil {
		t.Fatal(err)
	}
	p.Module.Dir = t.TempDir()
	const want = "example.com/bare@v1.0.0 has no license file"
	if _, err := findComponents([]listedPackage{p}); err == nil || err.Error() != want {
		t.Errorf("findComponents() = %v, want %s", err, want)
	}
}
