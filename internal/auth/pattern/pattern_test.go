package pattern

import (
	"slices"
	"strings"
	"testing"

	operatorv1 "trivet/proto/trivet/operator/v1"
	_ "trivet/test/kit/strict"
)

func TestNormalize(t *testing.T) {
	const refused = ""
	for kind, cases := range map[string]map[string]string{
		"identity": {
			"client/bob": "spiffe://prod/client/bob", " client/* ": "spiffe://prod/client/*", "*/bob": "spiffe://prod/*/bob",
			"*": "spiffe://prod/*/*", "spiffe://prod/*": "spiffe://prod/*/*", "spiffe://*/client/bob": "spiffe://*/client/bob",
			"k8s:Ann Lee@a.io": "spiffe://prod/*/k8s:Ann Lee@a.io", `k8s:CORP\ann`: `spiffe://prod/*/k8s:CORP\\ann`,
			"client/*@a.io": "spiffe://prod/client/*@a.io", "k8s:https://a.io/#ann": "spiffe://prod/*/k8s:https://a.io/#ann",
			"bob": refused, "bob@a.io": refused, "client/bob@a.io": refused, "user/bob": refused, "client/": refused, "": refused,
			"spiffe://staging/client/bob": refused, "client/bob client/eve": refused,
		},
		"namespace": {" default": "default", "team-[ab]*": "team-[ab]*", "a b": refused, "Shop": refused, "ns/shop": refused, "a|b": refused, "a.*": refused},
		"workload":  {"deploy/api": "api", "StatefulSets.apps/db": "db", "api:job": "api:job", "svc/api": refused, "pod/db-0": refused, "shop/api": refused},
		"variable": {
			" DB_PASSWORD": "DB_PASSWORD", "spring.*": "spring.*", "a/b": "a_b",
			"A B": refused, "$A": refused, "A=": refused, "DB_.*": refused, "": refused,
		},
	} {
		for text, want := range cases {
			p, list := new(operatorv1.Policy), []string{text}
			fields := map[string]*[]string{
				"identity": &p.Identities, "namespace": &p.Namespaces, "workload": &p.Workloads, "variable": &p.WithheldEnvironment,
			}
			*fields[kind] = list
			err := Normalize(p, "prod")
			if want == refused {
				if err == nil || !strings.Contains(err.Error(), "can match no "+kind) {
					t.Errorf("%s %q gives %q, %v; want a refusal", kind, text, list, err)
				}
			} else if again := Normalize(p, "prod"); err != nil || again != nil || !slices.Equal(list, []string{want}) {
				t.Errorf("%s %q gives %q, %v, and then %v; want %q", kind, text, list, err, again, want)
			}
		}
	}
}

func TestCovers(t *testing.T) {
	for _, c := range []struct {
		wide, narrow string
		want         bool
	}{{"", "a", true}, {"*", "", true}, {"a* b", "ab* b", true}, {"a", "", false}, {"a", "a b", false}, {"a?", "a*", false}} {
		if got := Covers(&operatorv1.Policy{Namespaces: strings.Fields(c.wide)}, &operatorv1.Policy{Namespaces: strings.Fields(c.narrow)}); got != c.want {
			t.Errorf("%q covers %q: %t", c.wide, c.narrow, got)
		}
	}
}

func TestName(t *testing.T) {
	for text, want := range map[string]string{
		"*": "*", "ann": "ann", " client/ann": "ann", "dev-[0-9]*": "dev-[0-9]*", "ann.*": "ann.*",
		"ann,bob": "", "ann bob": "", "ann@a.io": "", "node/ann": "", "k8s:ann": "", "dev-.*": "", "ann|bob": "",
	} {
		if got, err := Name(text, "client"); got != want || (err != nil) != (want == "") {
			t.Errorf("Name(%q) = %q, %v; want %q", text, got, err, want)
		}
	}
}

func TestCheckNamespaceNames(t *testing.T) {
	for name, valid := range map[string]bool{"shop": true, "*": true, "a,b": false, " shop": false, "team-*": false, "Shop": false, "": false} {
		if err := CheckNamespaceNames([]string{"default", name}); (err == nil) != valid {
			t.Errorf("%q: %v", name, err)
		}
	}
}
