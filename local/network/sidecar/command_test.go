package sidecar

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"go.yaml.in/yaml/v3"

	"trivet/internal/errs"
	"trivet/local/files"
	_ "trivet/test/kit/strict"
)

func describe(err error) string {
	if err == nil {
		return ""
	}
	return errs.From(err).Message + "; " + errs.From(err).Hint
}

func TestCheckNative(t *testing.T) {
	for command, want := range map[string]string{
		"docker run --rm app -v":                   "--rm app -v",
		"/usr/bin/podman container run app":        "app",
		`C:\bin\Docker.exe -D --context=x run app`: "app",
		"sudo -E nerdctl -n k8s.io run app":        "app",
		"env A=1 docker -Htcp://x start db":        "IMAGE",
		"docker compose -f a.yaml --dry-run up":    "docker compose -f a.yaml --dry-run up",
		"docker-compose -p run run web":            "docker-compose -p run run web",
		"podman-compose up web":                    "docker compose up web",
		"docker compose start":                     "docker compose up",
		"docker build -t run .":                    "",
		"docker compose -p up logs":                "",
		"echo docker run":                          "",
		"docker":                                   "",
		"":                                         "",
	} {
		err := CheckNative(strings.Fields(command), []string{"trivet", "run", "a b"}, func(err error) { t.Errorf("%s: warned: %v", command, err) })
		if _, got, _ := strings.Cut(describe(err), "; use: trivet run 'a b' --docker -- "); got != want {
			t.Errorf("%s: got %q, want the suggestion %q", command, describe(err), want)
		}
	}
	for script, want := range map[string]int{"make && A=1 docker run app; docker run db": 1, "echo docker run": 0} {
		warnings := 0
		if err := CheckNative([]string{"sh", "-c", script}, nil, func(error) { warnings++ }); err != nil || warnings != want {
			t.Errorf("%s: %d warnings, %v; want %d", script, warnings, err, want)
		}
	}
}

func TestExpand(t *testing.T) {
	for args, want := range map[string]string{
		"-it app": "docker run -it app", "docker run app": "docker run app", "docker-compose up": "docker-compose up",
		"docker:cli version": "docker run docker:cli version", "docker version": "docker run docker version",
	} {
		if got := strings.Join(ExpandCommand(strings.Fields(args)), " "); got != want {
			t.Errorf("Expand(%s) = %s, want %s", args, got, want)
		}
	}
}

func TestParseRun(t *testing.T) {
	for args, want := range map[string]string{
		"-itp8080:80 -eA=-p --rm --name -d app -p 1": "[--interactive=true --tty=true --env=A=-p --rm=true --name=-d app -p 1] " +
			"[{{tcp 127.0.0.1:8080} 80}] map[]",
		"-P --expose 1 -p=[::]:7-8:1-2/udp -- app":       "[-- app] [{{udp [::]:7} 1} {{udp [::]:8} 2}] map[]",
		"--publish 0.0.0.0::80 -p 81 app":                "[app] [{{tcp 0.0.0.0:80} 80} {{tcp 127.0.0.1:81} 81}] map[]",
		"--add-host a:::1 --add-host=b=host-gateway app": "[app] [] map[a:::1 b:192.0.0.6]",
	} {
		r, err := parseRun(strings.Fields(args))
		if err != nil {
			t.Errorf("%s: %v", args, err)
		} else if got := fmt.Sprint(r.args, r.change.Publish, r.change.Hosts); got != want {
			t.Errorf("%s:\ngot  %s\nwant %s", args, got, want)
		}
	}
}

func TestParseRefusesConflicts(t *testing.T) {
	for _, tt := range []struct {
		command string
		first   bool
		want    string
	}{
		{"docker run --net=host app", true, "--net cannot be used"},
		{"docker run --dns 1.1.1.1 app", true, "pod's DNS"},
		{"docker run --restart always app", true, "is removed when it exits"},
		{"docker run --rm=false app", true, "is removed when it exits"},
		{"docker run -p 1-3:1-2 app", true, "differ in length"},
		{"docker run -p 1-65535 app", true, "a range of up to"},
		{"docker run -p 80/sctp app", true, "tcp or udp"},
		{"docker run --add-host a app", true, "cannot add the host"},
		{"docker run -it", true, "needs an image"},
		{"docker run -e", true, "needs a value"},
		{"docker run -n shop app", true, "go before --"},
		{"docker run -itd app", true, "trivet exec -- docker run -itd app"},
		{"docker run -itd app", false, ""},
		{"docker compose up -d", true, "trivet exec -- docker compose up -d"},
		{"docker run -h box app", true, ""},
		{"docker run -h box app", false, "share the pod's name"},
		{"podman run app", true, "use: docker run app"},
		{"docker --context x run app", false, "DOCKER_CONTEXT"},
		{"docker start db", false, "without trivet"},
		{"psql", false, "docker run IMAGE psql"},
	} {
		_, err := ParseCommand(strings.Fields(tt.command), tt.first)
		if got := describe(err); !strings.Contains(got, tt.want) || (got == "") != (tt.want == "") {
			t.Errorf("%+v: got %q", tt, got)
		}
	}
}

func TestVariablesReachNeitherArgumentsNorDocker(t *testing.T) {
	c, err := ParseCommand(strings.Fields("docker run -d app"), false)
	if err != nil {
		t.Fatal(err)
	}
	s := &RunSession{Info: Info{Name: "s", Dir: t.TempDir()}, Update: func(context.Context, Change) error { return nil }}
	env := files.Environment{Defaults: []string{"A=old", "KEY=secret\n"}, Overrides: []string{"A=secret", "DOCKER_HOST=secret", "LD_PRELOAD=secret\n"}}
	var warnings string
	j, err := c.Join(t.Context(), s, env, func(err error) { warnings += err.Error() })
	if err != nil {
		t.Fatal(err)
	}
	file, _ := os.ReadFile(j.Args[slices.Index(j.Args, "--env-file")+1])
	got := []string{string(file), strings.Join(j.Env[len(os.Environ()):], ","), warnings[strings.LastIndex(warnings, " ")+1:]}
	if diff := cmp.Diff([]string{"A=secret\nDOCKER_HOST=secret\n", "KEY=secret\n", "LD_PRELOAD"}, got); diff != "" {
		t.Errorf("file, variables of docker and omissions (-want +got):\n%s", diff)
	}
	if args := strings.Join(j.Args, " "); strings.Contains(args, "secret") || !strings.Contains(args, "--env KEY ") {
		t.Errorf("arguments: %s", args)
	}
	j.Close()
	if left, _ := os.ReadDir(s.Dir); len(left) > 0 {
		t.Errorf("%v remains", left)
	}
}

func TestServiceJoins(t *testing.T) {
	// The ports and hosts have the forms of Compose 1 and 2.
	const before = `{image: app, hostname: x, networks: {default: null}, expose: [1], extra_hosts: [a=10.0.0.1],
ports: ["1:2/udp", {published: 3, target: 4}, {host_ip: "::1", published: "5", target: 6, protocol: tcp}],
environment: {OWN: a, SAME: "$$", UNSET: null, FORCED: a}}`
	const after = `{image: app, network_mode: "container:s", pid: "container:s", volumes_from: ["container:s"], labels: {trivet.session: s},
volumes: [{type: bind, source: /v/0, target: /etc/$$a}], environment: {OWN: a, SAME: "$$", UNSET: "$${B}", FORCED: b}}`
	var got, want service
	if err := yaml.Unmarshal([]byte(before), &got); err != nil {
		t.Fatal(err)
	}
	if err := yaml.Unmarshal([]byte(after), &want); err != nil {
		t.Fatal(err)
	}
	var change Change
	err := got.takeChange(&change)
	if got, want := fmt.Sprint(change, err), "{[{{udp 127.0.0.1:1} 2} {{tcp 127.0.0.1:3} 4} {{tcp [::1]:5} 6}] [] map[a:10.0.0.1]} <nil>"; got != want {
		t.Errorf("change = %s, want %s", got, want)
	}
	var reported []string
	isQuoted := func(_, b any) bool { _, ok := b.(quoted); return ok }
	unquote := cmp.FilterValues(func(a, b any) bool { return isQuoted(a, b) || isQuoted(b, a) },
		cmp.Comparer(func(a, b any) bool { return fmt.Sprint(a) == fmt.Sprint(b) }))
	got.join(Info{Name: "s", Files: []File{{Source: "/v/0", Target: "/etc/$a"}}},
		files.Environment{Defaults: []string{"OWN=b", "SAME=$", "UNSET=${B}"}, Overrides: []string{"FORCED=b"}},
		func(_, _ string, names []string) { reported = append(reported, names...) })
	if diff := cmp.Diff(want, got, unquote) + cmp.Diff([]string{"hostname", "OWN"}, reported); diff != "" {
		t.Errorf("service and warnings (-want +got):\n%s", diff)
	}
}

func TestReplaceFiles(t *testing.T) {
	for flags, want := range map[string]string{
		"":                                 "--project-directory . --file F",
		"-p x -f a/1.yaml --file=b/2.yaml": "-p x --project-directory a --file F",
		"-fa/1.yaml --project-directory=b": "--project-directory=b --file F",
	} {
		if got := strings.Join(replaceFiles(strings.Fields(flags), "F"), " "); got != want {
			t.Errorf("%q: got %s, want %s", flags, got, want)
		}
	}
}
