package files

import (
	"path"
	"slices"
	"strings"
	"testing"

	"trivet/client"
)

func TestUnsafeNamesAreValidPatterns(t *testing.T) {
	patterns := slices.Concat(unsafeNames, imageNames, optionNames)
	for _, pattern := range patterns {
		if _, err := path.Match(pattern, ""); err != nil || pattern != strings.ToUpper(pattern) {
			t.Errorf("%q is not an upper-case pattern (error %v)", pattern, err)
		}
	}
}

func TestUnsafeVariables(t *testing.T) {
	check := func(name, value string, want bool, allow ...string) {
		t.Helper()
		if got := chooseTreatment(name, value, allow); (got == passed) != want {
			t.Errorf("chooseTreatment(%q=%q, %q) = %d; want passed = %t", name, value, allow, got, want)
		}
	}
	for name := range strings.FieldsSeq(`DATABASE_URL PORT NODE_ENV NODE_NAME GOOGLE_CLOUD_PROJECT LDAP_URL
		BASE_PATH FEATURE_FLAGS AWS_ACCESS_KEY_ID ENVIRONMENT RUST_LOG spring.profiles.active`) {
		check(name, `pa$$word ${HOST} {"a": [1]}`, true)
	}
	for name := range strings.FieldsSeq(`LD_PRELOAD DYLD_INSERT_LIBRARIES GCONV_PATH BASH_ENV PS4 PATH
		HOME BASH_FUNC_ls%% PYTHONSTARTUP PERL5OPT CLASSPATH GOFLAGS
		GIT_SSH TRIVET_CONFIG Path ComSpec PSModulePath https_proxy npm_config_script-shell ſHELL a;b`) {
		check(name, "x", false)
		check(name, "x", false, "OTHER")
		check(name, "x", true, name)
		check(name, "x", true, "*")
	}
	for _, value := range []string{
		"() { id; }", "a[$(id)]", "a[`id`]", "$(shell id)", "${shell id}", "$(id)",
		"x$(shell\tid)", "x$(shell\vid)", "a[b[0]+$(id)]", "a[${B@P}]", "a[$B$C]",
	} {
		check("PORT", value, false)
	}
	for _, name := range []string{"", "BASH_ENV=x", "A\x00B"} {
		check(name, "x", false, "*")
	}
	check("A", "x\x00BASH_ENV=y", false, "*")
}

func TestVerdicts(t *testing.T) {
	for want, pairs := range map[treatment]string{
		passed: `DD_ENV=production | ENV=staging | ENV=test | DOTNET_ENVIRONMENT=Staging | SERVER_SERVLET_CONTEXTPATH=/shop | GIT_SHA=4f2a | LD_SDK_KEY=sdk-1
			DB_OPTIONS=sslmode=require&x=1 | DB_OPTIONS=-c search_path=shop | DB_PASSWORD=k3$(x9! | DB_PASSWORD=k3$(x9)! | URL=http://$(HOST)/
			MANAGEMENT_ENDPOINTS_WEB_BASEPATH=/m | SPRING_PROFILES_ACTIVE=a,b | LOGGING_CONFIG=classpath:logback.xml | Storage__RootPath=/data
			JAVA_OPTS=-Xmx512m -XX:+UseG1GC -Dspring.profiles.active=qa | JAVA_TOOL_OPTIONS=-XX:MaxRAMPercentage=75.0 | JAVA_OPTS=
			RAILS_ENV=staging | RUBY_YJIT_ENABLE=1 | RUBYOPT=--yjit | DJANGO_SETTINGS_MODULE=shop.settings | FLASK_APP=src/app.py
			PYTHONUNBUFFERED=1 | PYTHONWARNINGS=ignore | NODE_OPTIONS=--max-old-space-size=4096 | UV_THREADPOOL_SIZE=16 | GODEBUG=netdns=go
			ASPNETCORE_URLS=http://+:80 | DOTNET_gcServer=0 | DOTNET_SYSTEM_GLOBALIZATION_INVARIANT=true | App__FeatureFlags=a,b
			AWS_REGION=eu-west-1 | AWS_WEB_IDENTITY_TOKEN_FILE=/var/run/t | DD_GIT_COMMIT_SHA=1 | OTEL_SERVICE_NAME=a | REDIS_OPTIONS={"db": 1}
			GIT_COMMIT=1 | GIT_COMMIT_SHA=1 | GIT_BRANCH=main | GIT_REPOSITORY_URL=https://a/b | LD_BASE_URI=https://a | SSH_PRIVATE_KEY=-----BEGIN
			SSH_HOST=a | GH_APP_ID=1 | DOCKER_IMAGE_TAG=1 | BUNDLE_ID=com.a | LOADER_BATCH_SIZE=5 | ENABLE_EDITOR=true | APP_VERSION=1 | TZ=UTC
			JAVA_API_SERVICE_HOST=10.0.0.1 | PYTHON_API_PORT=tcp://[fd00::1]:80 | GIT_SYNC_PORT_80_TCP_PROTO=tcp | RUBY_API_URL=http://ruby-api:80/v1
			WP_HOME=https://shop.example | GPG_KEY=-----BEGIN | LC_API_URL=a | PIP_CACHE_SERVICE_HOST=10.0.0.1 | JAVA_OPTS=-Dshop.region=eu`,
		productionMode: `NODE_ENV=production | RAILS_ENV=production | RACK_ENV=production | FLASK_ENV=production | MIX_ENV=prod
			ASPNETCORE_ENVIRONMENT=Production | GIN_MODE=release | YARN_PRODUCTION=true`,
		ignored: `NPM_CONFIG_PRODUCTION=true | PATH=/bin | JAVA_HOME=/opt/java | JAVA_VERSION=jdk-21 | LANG=C.UTF-8 | LANGUAGE=en | LC_ALL=C
			NODE_VERSION=22 | YARN_VERSION=1
			PYTHON_VERSION=3 | PYTHON_SHA256=1 | PYTHONPATH=/app | PIP_NO_CACHE_DIR=1 | GOPATH=/go | GOTOOLCHAIN=local | GEM_HOME=/g
			PERL5LIB=/app/lib | RUBYLIB=/app/lib | BUNDLE_APP_CONFIG=/g | BUNDLE_GEMFILE=/v/Gemfile
			LD_PRELOAD=/v/a.so | LD_PRELOAD=true | DOTNET_RUNNING_IN_CONTAINER=true | PHP_CFLAGS=-O2
			PYENV_VERSION=../../v | UV_INDEX_URL=http://a | SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt`,
		withheld: `LD_AUDIT=a.so | LD_DEBUG_OUTPUT=/a | GIT_SSH_COMMAND=id | GIT_CONFIG_KEY_0=core.pager | GIT_EXEC_PATH=/v | GIT_DIR=/v
			SSH_ASKPASS=/v | DOCKER_HOST=ssh://a | DOTNET_STARTUP_HOOKS=/v | KUBECONFIG=/v | AWS_CONFIG_FILE=/v | GIT_EDITOR=id
			JAVA_OPTS=-Xmx1g -javaagent:/v | JAVA_OPTS=-XX:OnError=id | JDK_JAVA_OPTIONS=@/v | SHOP_OPTIONS=-agentpath:/v
			NODE_OPTIONS=--no-warnings -r /v | NODE_OPTIONS="--import=data:," | RUBYOPT=-W0 -r/v | CDPATH=/v | MAKEFLAGS=SHELL=/v
			GIT_SHA=a[$(id)] | SSL_CERT_FILE=/v/ca.pem | NODE_TLS_REJECT_UNAUTHORIZED=0`,
	} {
		for pair := range strings.FieldsFuncSeq(pairs, func(r rune) bool { return r == '|' || r == '\n' }) {
			name, value, _ := strings.Cut(strings.TrimSpace(pair), "=")
			if got := chooseTreatment(name, value, nil); got != want {
				t.Errorf("chooseTreatment(%s=%s) = %d, want %d", name, value, got, want)
			}
		}
	}
}

func TestTypicalPodNeedsNoWarning(t *testing.T) {
	t.Setenv("LANG", "de_DE.UTF-8")
	p := &fakePod{
		env:     map[string]string{"LANG": "C.UTF-8", "JAVA_HOME": "/opt/java", "JAVA_VERSION": "21", "GIT_SHA": "4f2a"},
		volumes: []client.Volume{{Path: "/tmp"}, {Path: "/dev/shm"}},
	}
	if env := p.start(t).Environment().Environ(); !slices.Contains(env, "LANG=de_DE.UTF-8") || !slices.Contains(env, "GIT_SHA=4f2a") {
		t.Errorf("Environ() = %q", env)
	}
	p.wantWarnings(t)
}

func TestHintNamesOnlyPlainVariables(t *testing.T) {
	if got := suggestFlags([]string{"A", "b;id", "C"}); !strings.HasPrefix(got, "add --env A,C; otherwise add --env A-,C- ") {
		t.Errorf("hint = %q", got)
	}
}

func TestVariablesOfEveryPodAreIgnored(t *testing.T) {
	for _, name := range []string{"PATH", "HOME", "HOSTNAME"} {
		if new(Options).selects(name) || !(&Options{allow: []string{name}}).selects(name) {
			t.Errorf("%s must be ignored unless --env names it", name)
		}
	}
}
