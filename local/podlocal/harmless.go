package podlocal

import (
	"os"
	"regexp"
	"strings"
)

// imageNames holds patterns for the variables that describe a container image or its machine.
// This machine has its own values, so no application misses them.
var imageNames = strings.Fields(`
	_ PATH HOME USER LOGNAME HOSTNAME PWD OLDPWD SHELL SHLVL PS1 TERM TMPDIR TMP TEMP LANG XDG_*
	LANGUAGE LC_ALL LC_COLLATE LC_CTYPE LC_MESSAGES LC_MONETARY LC_NUMERIC LC_TIME
	CONTAINER DEBIAN_FRONTEND *_HOME MANPATH PKG_CONFIG_PATH LD_LIBRARY_PATH LD_PRELOAD MALLOC*
	JAVA_VERSION* JAVA_VENDOR JDK_VERSION CLASSPATH MAVEN_CONFIG MAVEN_VERSION GRADLE_VERSION
	NODE_VERSION NODE_PATH NPM_CONFIG_* YARN_VERSION YARN_CACHE_FOLDER PNPM_* COREPACK_* NVM_* BUN_INSTALL* BUN_RUNTIME_* DENO_DIR DENO_VERSION
	PYTHON_VERSION PYTHON_SHA256 PYTHON_*PIP_* PYTHON_SETUPTOOLS_* PYTHONPATH PYTHONHOME PYTHONUSERBASE
	VIRTUAL_ENV PIP_* PIPENV_* POETRY_* UV_* PYENV_* CONDA_*
	RUBY_VERSION RUBY_MAJOR RUBY_DOWNLOAD_* RUBYLIB PERL5LIB PERL_VERSION PERL_LOCAL_LIB_ROOT GEM_PATH BUNDLER_VERSION BUNDLE_APP_CONFIG BUNDLE_BIN
	BUNDLE_DEPLOYMENT BUNDLE_FROZEN BUNDLE_GEMFILE BUNDLE_JOBS BUNDLE_PATH BUNDLE_RETRY BUNDLE_SILENCE_* BUNDLE_WITHOUT
	PHP_VERSION PHP_INI_DIR PHP_*FLAGS PHP_URL PHP_ASC_URL PHP_SHA256 PHPIZE_DEPS COMPOSER_*
	GOLANG_VERSION GOPATH GOROOT GOTOOLCHAIN GOCACHE GOMODCACHE GO111MODULE GOOS GOARCH CGO_ENABLED RUST_VERSION
	DOTNET_VERSION DOTNET_SDK_VERSION DOTNET_ROOT DOTNET_RUNNING_IN_CONTAINER* DOTNET_GENERATE_* ASPNET_VERSION APP_UID NUGET_*`)

// describesImage reports whether a variable with a normalized name is no setting of the application.
func describesImage(name, value string) bool {
	switch name {
	case "SSL_CERT_FILE": // distroless and Wolfi images name their own certificates
		return value == "/etc/ssl/certs/ca-certificates.crt"
	case "GPG_KEY", "GPG_KEYS": // the Python and PHP images name the signers of their sources
		return isFingerprints(value)
	}
	if strings.HasSuffix(name, "_HOME") && isURL(value) {
		return false // a home page
	}
	return matchAny(imageNames, name) && !isHarmless(name, value)
}

// harmlessOptions holds expressions for the command-line options of runtimes that load no code.
var harmlessOptions = []string{
	`-Xm[snx]\d+[kmgKMG]?`, `-Xss\d+[kmgKMG]?`, `-server`,
	`-XX:[+-](Use\w+|\w+OnOutOfMemoryError|AlwaysPreTouch|TieredCompilation|ZGenerational)`,
	`-XX:\w+(Size|Percentage|Percent|Millis|Threads|Count|Ratio|Level)=[\d.]+[kmgKMG]?`,
	`-D(spring\.profiles\.\w+|server\.port|file\.encoding|user\.(timezone|language|country)|java\.awt\.headless|java\.net\.prefer\w+|` +
		`(sun\.net\.inetaddr|networkaddress\.cache)\.ttl|log4j2\.formatMsgNoLookups|dd\.(env|service|version)|otel\.service\.name)=[\w,./+-]*`,
	`-Djava\.security\.egd=file:/dev/(\./)?u?random`,
	`--max[-_](old[-_]space|semi[-_]space|http[-_]header)[-_]size=\d+`, `--(dns-result-order|unhandled-rejections)=[\w-]+`,
	`--(enable-source-maps|no-warnings|no-deprecation|trace-warnings)`,
	`--(enable-)?yjit`, `-W[0-2]`,
	`-c ?\w+=[\w,]+`, // PostgreSQL
}

// matches returns a function that reports whether all of a value matches expr.
func matches(expr string) func(string) bool {
	return regexp.MustCompile(`^(` + expr + `)$`).MatchString
}

var (
	isFingerprints = matches(`([\dA-F]{40}\s*)+`)
	isURL          = matches(`https?://[\w.:/-]+`)
	isWord         = matches(`[\w-]*`)
	isBoolean      = matches(`(?i)true|false|0|1`)
	isNumber       = matches(`(?i)true|false|(0x[\da-f]+|\d[\d.]*)[kmg]?`)
)

func isAnything(string) bool { return true }

// harmlessSettings lists the exceptions to [unsafeNames] and [imageNames]: patterns of names, and
// the values with which they load no code.
var harmlessSettings = []struct {
	names  []string
	accept func(value string) bool
}{
	// Kubernetes sets these for each Service, which may have a name such as java-api.
	{strings.Fields("*_SERVICE_HOST *_SERVICE_PORT* *_PORT *_PORT_[0-9]*"), matches(`(tcp|udp|sctp)|((tcp|udp|sctp)://)?([\d.:]+|\[?[\da-f]*:[\da-f:]+(\]:\d+)?)`)},

	// Applications use the prefixes of these tools for their own data.
	{combine("GH SSH SVN DOCKER COMPOSE HELM CARGO BUNDLE LOADER GST VK QT",
		"*_KEY *_TOKEN *_SECRET *_PASSWORD *_PASSPHRASE *_USER *_USERNAME *_ID *_PORT *_TIMEOUT *_SIZE *_RATE *_ENABLED"), isAnything},
	{combine("GIT JAVA PYTHON RUBY DOTNET", "*_API_URL *_SERVICE_URL *_SERVER_URL *_BACKEND_URL *_BASE_URL"), isURL},
	// No other *_HOME may pass: a tool would take the URL for a relative path.
	{[]string{"WP_HOME"}, isURL},
	{combine("GIT", "_DATE _BUILD_* _DIRTY _DESCRIBE _HOST _ORG _OWNER _PROVIDER"), isData},
	{combine("GIT", "_KEY _SSH_KEY *_TOKEN *_SECRET *_PASSWORD *_USER *_USERNAME *_ID"), isAnything},
	{combine("GIT", "*_SHA _SHA1 _SHA_* *_HASH *_COMMIT _COMMIT_* _BRANCH _TAG _REF _REV _REVISION _VERSION _REPO* _URL _REMOTE_URL _AUTHOR_* _COMMITTER_* _SYNC_BRANCH"), isData},
	{strings.Fields("SSH_HOST DOCKER_IMAGE* DOCKER_TAG DOCKER_ENV DOCKER_REGISTRY* GH_OWNER GH_ORG HELM_RELEASE* HELM_CHART* ODBC_CONNECTION_STRING"), isAnything},
	{strings.Fields("*FEATUREFLAGS CONTEXTPATH BASEPATH URLPATH XPATH JSONPATH DB_OPTS DATABASE_OPTS"), isData},
	{strings.Fields("*_EDITOR *_PAGER *_SHELL *_COMMAND *_CMD *_BINARY GUNICORN_PRELOAD"), matches(`(?i)true|false`)},

	// An interactive shell runs the file that ENV names.
	{[]string{"ENV"}, func(value string) bool { return isWord(value) && !isFile(value) }},
	// These become part of the name of a source file.
	{strings.Fields("RAILS_ENV RACK_ENV NODE_ENV"), func(value string) bool { return !strings.Contains(value, "..") }},
	// Flask also accepts an absolute path, and a call with arguments.
	{[]string{"FLASK_APP"}, matches(`\w[\w.-]*(/\w[\w.-]*)*(:\w+(\(\))?)?`)},
	{strings.Fields("LOGGING_CONFIG LOG4J*_CONFIGURATION*"), matches(`(classpath:/?)?\w[\w.-]*`)},
	{strings.Fields("*_OPTS *_OPTIONS *_OPTS_APPEND *_ARGS RUBYOPT"), matches(`\s*((` + strings.Join(harmlessOptions, "|") + `)(\s+|$))*`)},

	// Tuning of runtimes.
	{strings.Fields("DOTNET_ENVIRONMENT JAVA_ENV PYTHON_ENV RUBY_ENV BUN_ENV DENO_ENV PYTHONHASHSEED PYTHONIOENCODING"), isWord},
	{strings.Fields("DOTNET_URLS DOTNET_HTTP*_PORTS DOTNET_LOGGING__*"), isAnything},
	{strings.Fields(`PYTHONUNBUFFERED PYTHONDONTWRITEBYTECODE PYTHONFAULTHANDLER PYTHONUTF8 PYTHONOPTIMIZE PYTHONASYNCIODEBUG PYTHONDEVMODE
		RUBY_GC_* RUBY_YJIT_ENABLE UV_THREADPOOL_SIZE UWSGI_PROCESSES UWSGI_WORKERS UWSGI_THREADS UWSGI_HARAKIRI JAVA_MAX_* JVM_XM[SX]`), isNumber},
	{combine("DOTNET COMPLUS", "_SYSTEM_* _GC* _TIERED* _THREADPOOL_* _READYTORUN _PROCESSOR_COUNT _SHUTDOWNTIMEOUTSECONDS"), isNumber},
	{combine("DOTNET COMPLUS", "_ENABLEDIAGNOSTICS* _HOSTBUILDER__* _USE_POLLING_FILE_WATCHER _NOLOGO _CLI_TELEMETRY_OPTOUT"), isBoolean},
	// A category with a dot is imported.
	{[]string{"PYTHONWARNINGS"}, matches(`(ignore|default|error|always|once)(:[\w ]*)*`)},
	{[]string{"GODEBUG"}, matches(`((netdns|http2client|http2server|madvdontneed|gctrace)=[\w+]+,?)*`)},
}

// isData reports whether value has no command-line option.
func isData(value string) bool { return !optionWord.MatchString(value) }

func isFile(name string) bool {
	info, err := os.Stat(name)
	return err == nil && !info.IsDir()
}

// combine appends each of the endings to each of the prefixes. A leading * in an ending
// stands for any number of words.
func combine(prefixes, endings string) (patterns []string) {
	for prefix := range strings.FieldsSeq(prefixes) {
		for ending := range strings.FieldsSeq(endings) {
			if word, anywhere := strings.CutPrefix(ending, "*"); anywhere {
				patterns = append(patterns, prefix+word, prefix+"_*"+word)
			} else {
				patterns = append(patterns, prefix+ending)
			}
		}
	}
	return patterns
}

// isHarmless reports whether a variable with a normalized name is one of [harmlessSettings].
func isHarmless(name, value string) bool {
	for _, s := range harmlessSettings {
		if matchAny(s.names, name) && s.accept(value) {
			return true
		}
	}
	return false
}

// scratchDirs holds patterns for the volumes that give a container room to write, or describe its
// machine. A local program does as well with this machine's.
var scratchDirs = strings.Fields(`/tmp /var/tmp /run /var/run /dev/* /var/log /var/log/* /var/cache /var/cache/*
	/.cache /.npm /root/.cache /root/.npm /home/*/.cache /home/*/.npm /etc/localtime /etc/timezone /usr/share/zoneinfo /var/run/datadog`)
