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
		variables {name: "URL" value: "$(HOST)/$$(HOST)/$(UNKNOWN)"} variables {name: "UID" field: "metadata.uid"}`), c); err != nil {
		t.Fatal(err)
	}
	var reads []string
	r := &resolver{objects: map[string]dataObject{}, read: func(kind kubelogin.DataKind, name string) (map[string]string, error) {
		reads = append(reads, name)
		switch {
		case kind == kubelogin.Secret:
			return nil, errs.New(codes.PermissionDenied, kube.ReasonForbidden, "forbidden")
		case name == "gone":
			return nil, kubelogin.ErrNotFound
		}
		return map[string]string{"host": "db", "port": "1"}, nil
	}}
	env, warning := r.resolveEnvironment(c)
	if got, want := fmt.Sprint(env, reads), "map[HOST:db P_host:db URL:db/$(HOST)/$(UNKNOWN)] [settings db gone]"; got != want {
		t.Errorf("environment and reads = %s, want %s", got, want)
	}
	const want = "the keys of secret/db (you may not get it), P_port (secret/db: you may not get it), UID (metadata.uid)"
	if !strings.HasSuffix(warning.Message, want) {
		t.Errorf("warning = %q, want one that ends with %q", warning, want)
	}
	if got := suggestReadGrant("shop", "ann", r.forbidden); !strings.Contains(got, "--verb get --resource secret --resource-name db -n shop && ") {
		t.Errorf("grant = %s, want one for only the Secret", got)
	}
}

func TestResolveVolume(t *testing.T) {
	r := &resolver{objects: map[string]dataObject{}, read: func(kind kubelogin.DataKind, _ string) (map[string]string, error) {
		if kind == kubelogin.Secret {
			return nil, errs.New(codes.PermissionDenied, kube.ReasonForbidden, "forbidden")
		}
		return map[string]string{"a": "1", "b": "$$"}, nil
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
