package client

import (
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/encoding/prototext"

	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/internal/kube/kubelogin"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

func TestResolveVariables(t *testing.T) {
	c := new(carrierv1.DeclaredContainer)
	if err := prototext.Unmarshal([]byte(`name: "app"
		variables {name: "P_" config_map: "settings"} variables {secret: "db"}
		variables {name: "HOST" config_map: "settings" key: "host"}
		variables {name: "P_port" secret: "db" key: "port"}
		variables {name: "ABSENT" config_map: "gone" key: "k" optional: true}
		variables {name: "URL" value: "$(HOST)/$$(HOST)/$(no key)"} variables {name: "UID" field: "metadata.uid"}`), c); err != nil {
		t.Fatal(err)
	}
	var reads []string
	r := &resolver{objects: map[string]dataObject{}, read: func(kind kubelogin.DataKind, name string) (kubelogin.Data, error) {
		reads = append(reads, name)
		switch {
		case kind == kubelogin.Secret:
			return kubelogin.Data{}, errs.New(codes.PermissionDenied, kube.ReasonForbidden, "forbidden")
		case name == "gone":
			return kubelogin.Data{}, kubelogin.ErrNotFound
		}
		return kubelogin.Data{Values: map[string]string{"host": "db", "port": "1"}}, nil
	}}
	env, missing := r.resolveEnvironment(c, nil)
	if got, want := fmt.Sprint(env, reads), "map[HOST:db P_host:db URL:db/$(HOST)/$(no key)] [settings db gone]"; got != want {
		t.Errorf("environment and reads = %s, want %s", got, want)
	}
	const want = "the keys of secret/db (you may not get it), P_port (secret/db: you may not get it), UID (metadata.uid)"
	if got := strings.Join(missing, ", "); got != want {
		t.Errorf("missing = %q, want %q", got, want)
	}
	if got := suggestReadGrant("shop", "ann", r.forbidden); !strings.Contains(got, "--verb get --resource secret --resource-name db -n shop && ") {
		t.Errorf("grant = %s, want one for only the Secret", got)
	}
}

func TestVariablesAreExactOrMissing(t *testing.T) {
	r := &resolver{objects: map[string]dataObject{}, read: func(_ kubelogin.DataKind, name string) (kubelogin.Data, error) {
		data, ok := map[string]kubelogin.Data{
			"text":   {Values: map[string]string{"K": "$$"}, Binary: map[string]string{"BIN": "b"}},
			"raw":    {Values: map[string]string{"NUL": "\x00", "LATIN": "\xe9"}},
			"large":  {Values: map[string]string{"L": strings.Repeat("x", maxVariableBytes)}},
			"hidden": {Values: map[string]string{"PASSWORD": "p", "TOKEN": "t"}},
		}[name]
		if !ok {
			return data, errs.New(codes.PermissionDenied, kube.ReasonForbidden, "forbidden")
		}
		return data, nil
	}}
	const service = `service_variables {key: "S" value: "ip"}`
	const policy = `withheld_variables: "PASS*" excluded_variables: "TOKEN"`
	for _, tt := range []struct{ common, variables, want string }{
		{``, `{name: "A" value: "$(B) $$(A) $$$ $( $()$"}, {name: "B" value: ""}`, "map[A:$(B) $(A) $$ $( $()$ B:] []"},
		{``, `{config_map: "text"}, {name: "A" value: "$(K)$(BIN)"}`, "map[A:$$$(BIN) K:$$] []"},
		{``, `{name: "A" config_map: "text" key: "BIN"}`, "map[] [A (configmap/text: no such key)]"},
		{``, `{name: "A" value: "1"}, {name: "A" config_map: "text" key: "BIN" optional: true}`, "map[A:1] []"},
		{``, `{name: "A" value: "1"}, {name: "A" secret: "other" key: "k" optional: true}`, "map[] [A (secret/other: you may not get it)]"},
		{``, `{name: "A" value: "1"}, {name: "A" field: "f"}`, "map[] [A (f)]"},
		{``, `{name: "A" field: "f"}, {name: "B" value: "$$(A)"}, {name: "A" value: "1"}`, "map[A:1 B:$(A)] []"},
		{``, `{name: "A" field: "f"}, {name: "B" value: "$(A)"}, {name: "C" value: "$(B)"}`, "map[] [A (f) B (refers to A) C (refers to B)]"},
		{
			``, `{name: "P_" secret: "other"}, {name: "A" value: "$(P_X)"}, {name: "B" value: "$(X)"}`,
			"map[B:$(X)] [the keys of secret/other (you may not get it) A (refers to P_X)]",
		},
		{``, `{secret: "raw"}, {secret: "large"}`, "map[] [L (too large) LATIN (not text) NUL (not text)]"},
		{service, `{name: "A" value: "$(S)"}, {name: "S" value: "$(S):80"}`, "map[A:ip S:ip:80] []"},
		{service, `{name: "S" field: "f"}, {name: "A" value: "$(S)"}`, "map[] [A (refers to S) S (f)]"},
		{`services_omitted: true`, `{name: "A" value: "$(S)"}`, "map[] [those of some Services (too many) A (refers to S)]"},
		{policy, `{secret: "hidden"}, {name: "A" value: "$(PASSWORD)"}, {name: "B" value: "$(TOKEN)"}`, "map[] [A (refers to PASSWORD) B (refers to TOKEN)]"},
	} {
		resp := new(carrierv1.WatchPodGrantsResponse)
		text := fmt.Sprintf("declared_environment {%s} declared {variables: [%s]}", tt.common, tt.variables)
		if err := prototext.Unmarshal([]byte(text), resp); err != nil {
			t.Fatal(err)
		}
		if got := fmt.Sprint(r.resolveEnvironment(resp.GetDeclared()[0], resp.GetDeclaredEnvironment())); got != tt.want {
			t.Errorf("%s:\n got %.200s\nwant %s", text, got, tt.want)
		}
	}
}

func TestResolveVolume(t *testing.T) {
	r := &resolver{objects: map[string]dataObject{}, read: func(kind kubelogin.DataKind, _ string) (kubelogin.Data, error) {
		if kind == kubelogin.Secret {
			return kubelogin.Data{}, errs.New(codes.PermissionDenied, kube.ReasonForbidden, "forbidden")
		}
		return kubelogin.Data{Values: map[string]string{"a": "1"}, Binary: map[string]string{"b": "$$"}}, nil
	}}
	for spec, want := range map[string]string{
		``:                                      "/v/",
		`files {config_map: "c"}`:               "/v/a=1 /v/b=$$ /v/",
		`files {config_map: "c"} sub_path: "a"`: "/v=1",
		`files {name: "d/x" config_map: "c" key: "a"}`:                               "/v/d/x=1 /v/ /v/d/",
		`files {name: "d/x" value: "1"} files {name: "dx" value: "2"} sub_path: "d"`: "/v/x=1 /v/",
		`files {name: "../x" value: "1"}`:                                            "/v/x=1 /v/",
		`files {name: "x" value: "1"} files {secret: "s"}`:                           "/v/x=1 /v/ the keys of secret/s (you may not get it)",
		`files {field: "storage"}`:                                                   "the content (storage)",
	} {
		v := new(carrierv1.DeclaredVolume)
		if err := prototext.Unmarshal([]byte(`path: "/v" `+spec), v); err != nil {
			t.Fatal(err)
		}
		var words []string
		files, missing := r.resolveVolume(v)
		for _, f := range files {
			if f.Mode.IsDir() {
				words = append(words, f.Path+"/")
			} else {
				words = append(words, f.Path+"="+string(f.Data))
			}
		}
		if got := strings.Join(append(words, missing...), " "); got != want {
			t.Errorf("%s: got %q, want %q", spec, got, want)
		}
	}
}
