package podlocal

import (
	"path"
	"regexp"
	"slices"
	"strings"
)

// unsafeNames holds upper-case [path.Match] patterns for the variables that load
// code into local programs or reconfigure them. Application settings have
// arbitrary names, so this has to be a denylist. It cannot cover variables that
// the user's own program treats as code. [harmlessSettings] makes exceptions.
var unsafeNames = []string{
	// The local user, session and file system layout.
	"_", "PATH", "HOME", "USER", "LOGNAME", "HOSTNAME", "PWD", "OLDPWD", "TMPDIR", "TMP", "TEMP",
	"TERM", "TERMCAP", "TERMINFO*", "DISPLAY", "WAYLAND_*", "XAUTHORITY", "XDG_*", "DBUS_*",
	"SYSTEMD_*", "TMUX*", "TRIVET_*", "PREFIX", "DESTDIR",

	// Naming conventions for search paths, installation roots, options and hooks. See also
	// [followsUnsafeConvention].
	"*_HOME", "*_OPTS", "*[A-Z0-9]FLAGS", "*_PRELOAD", "*CLASSPATH", "*PYTHONPATH", "*LIBPATH",
	"*MODULEPATH", "*LOADPATH", "*_LOAD_PATH", "*SEARCHPATH", "*_RPATH", "*LIBRARY_PATH", "*LIBRARYPATH", "*PLUGIN_PATH",
	"*PLUGINPATH", "*PLUGIN_DIR", "*_ASKPASS", "*EDITOR", "*PAGER", "*SHELL", "*_COMMAND", "*_CMD", "*_BIN",
	"*_BINARY", "*_BINARY_PATH", "*_EXECUTABLE", "*_EXECUTABLE_PATH", "*EXEC_WRAPPER", "*_RSH",

	// Dynamic loaders and linkers. The pattern LD_* would also match LaunchDarkly's settings.
	"LD_*PRELOAD*", "LD_*AUDIT*", "LD_*PATH*", "LD_*LIBRARY*", "LD_*LIBMAP*", "LD_*DEBUG*", "LD_PROFILE*",
	"LD_BIND_*", "LD_TRACE_*", "LD_DYNAMIC_*", "LD_HWCAP_*", "LD_ASSUME_*", "LD_SHOW_*", "LD_USE_LOAD_*",
	"LD_PREFER_*", "LD_POINTER_*", "LD_VERBOSE", "LD_WARN", "LD_CONFIG*", "LD_OPTIONS", "DYLD_*", "__*",

	// libc and libraries that load plug-ins.
	"GCONV_PATH", "GLIBC_*", "GETCONF_DIR", "MALLOC*", "HOSTALIASES", "LOCALDOMAIN", "RES_OPTIONS",
	"RESOLV_*", "TZDIR", "NSS_*", "OPENSSL_*", "KRB5*", "GSS_*", "SASL_PATH", "SASL_CONF_PATH", "ODBC*",
	"GIO_*", "GI_TYPELIB_PATH", "GTK*", "GDK_*", "GST_*", "QT_*", "LIBGL_*", "LIBVA_*", "OCL_ICD_*", "VK_*",
	"MAGICK_*", "CUDA_INJECTION*", "LIBMYSQL_PLUGIN*", "*SAN_OPTIONS",

	// Shells and the programs that they launch.
	"BASH*", "ENV", "SHELLOPTS", "SHLVL", "IFS", "PS[0-4]", "PROMPT", "PROMPT[2-4]", "RPROMPT",
	"RPS[12]", "GLOBIGNORE", "EXECIGNORE", "POSIXLY_CORRECT", "HISTFILE*", "INPUTRC", "FCEDIT",
	"ZDOTDIR", "ZSH*", "*NULLCMD", "MODULE_PATH", "TMPPREFIX", "FISH_*", "VISUAL", "BROWSER",
	"LESS", "LESSOPEN", "LESSCLOSE", "LESSKEY*", "MANOPT", "VIM", "VIMINIT", "VIMRUNTIME", "EXINIT",
	"SUDO_*", "DIRENV_*", "ASDF_*", "MISE_*", "NIX_*", "HOMEBREW_*", "TAR_OPTIONS", "GREP_OPTIONS",
	"ZIPOPT", "RIPGREP_CONFIG_PATH",

	// Windows.
	"COMSPEC", "PATHEXT", "SYSTEMROOT", "SYSTEMDRIVE", "WINDIR", "USERNAME", "USERDOMAIN",
	"*USERPROFILE", "ALLUSERSPROFILE", "HOMEDRIVE", "*APPDATA", "PROGRAMDATA", "*PROGRAMFILES*",
	"*PROGRAMW6432", "COMPUTERNAME", "PSEXECUTIONPOLICY*", "WSLENV",

	// JavaScript. Other names, such as NODE_NAME, are application settings.
	"NODE", "*NODE_OPTIONS", "*NODE_ARGS", "DOTENV_CONFIG_*", "BABEL_CACHE_PATH", "PM2_*",
	"PRISMA_*_LIBRARY", "PRISMA_*_MIRROR", "PLAYWRIGHT_*", "NODE_PATH", "NODE_REPL_*", "NODE_EXTRA_CA_CERTS", "NODE_TLS_*", "NODE_COMPILE_CACHE",
	"NODE_REDIRECT_WARNINGS", "NODE_V8_*", "NODE_GYP_*", "NODE_ICU_DATA", "NPM_CONFIG_*", "YARN_*",
	"PNPM_*", "COREPACK_*", "NVM_*", "TS_NODE_*", "BUN_*", "DENO_*", "ELECTRON_*",

	// Python, Perl, Ruby, PHP and other interpreters.
	"PYTHON*", "_PYTHON*", "PYTEST_*", "PYENV_*", "PIP_*", "PIPENV_*", "POETRY_*", "UV_*", "CONDA*",
	"VIRTUAL_ENV", "GUNICORN_CMD_ARGS", "PERL*", "RUBY*", "GEM_*", "GEMRC", "BUNDLE_*", "BUNDLER_*",
	"RBENV_*", "IRBRC", "PHPRC", "PHP_INI_*", "COMPOSER*", "XDEBUG_*", "LUA_*", "TCL*",
	"R_PROFILE*", "R_ENVIRON*", "R_LIBS*", "JULIA_*", "ERL_*", "MIX_EXS", "MIX_ARCHIVES",
	"*ERL_OPTIONS", "RELEASE_VM_ARGS", "PYSPARK_*", "COVERAGE_PROCESS_*", "COVERAGE_RCFILE",

	// Frameworks and agents that load the code that a setting names.
	"RAILS_ENV", "RACK_ENV", "NODE_ENV", "FLASK_APP", "UWSGI_*", "UVICORN_APP_DIR", "UVICORN_LOG_CONFIG",
	"UVICORN_ENV_FILE", "SPRING_MAIN_SOURCES", "LOGGING_CONFIG", "LOG4J*_CONFIGURATION*",
	"OTEL_JAVAAGENT_EXTENSIONS", "OTEL_JAVAAGENT_CONFIGURATION_FILE", "OTEL_DOTNET_AUTO_PLUGINS",
	"GOOGLE_EXTERNAL_ACCOUNT_ALLOW_EXECUTABLES",

	// A log with a chosen path and pattern can append to any file.
	"LOGGING_FILE", "LOGGING_FILE_NAME", "LOG_FILE",

	// The JVM and .NET.
	"JAVA_*", "JAVACMD", "JDK_*", "JVM_*", "MAVEN_*", "MVNW_*", "GRADLE_*", "ORG_GRADLE_*", "ANT_*",
	"LOADER_*", "DOTNET_*", "CORECLR_*", "COR_*", "COMPLUS_*", "ASPNETCORE_HOSTINGSTARTUP*",
	"MSBUILD*", "NUGET_*", "MONO_*", "ASPNETCORE_STARTUPASSEMBLY", "*JAVA_OPTIONS", "*JAVA_ARGS",
	"*JVM_OPTIONS", "*JVM_ARGS",

	// Go. The pattern GO* would also match GOOGLE_*.
	"GOROOT", "GOBIN", "GOENV", "GOWORK", "GOTOOL*", "GOCACHE*", "GOMODCACHE", "GOTMPDIR",
	"GOCOVERDIR", "GOAUTH", "GOPROXY", "GONOPROXY", "GOPRIVATE", "GOSUMDB", "GONOSUM*",
	"GOINSECURE", "GOVCS", "GODEBUG", "GOEXPERIMENT", "GO111MODULE", "GOOS", "GOARCH", "GCCGO*",
	"CGO_*",

	// Compilers and build tools.
	"CC", "CXX", "CPP", "FC", "AR", "AS", "LD", "RM", "GO", "LDLIBS", "MAKE", "MAKEFILES",
	"CMAKE_*", "CONFIG_SITE", "PKG_CONFIG*", "GCC_*", "CCC_*", "CCACHE_*", "COMPILER_PATH",
	"*_INCLUDE_PATH", "DEVELOPER_DIR", "SDKROOT", "CARGO*", "RUSTC*", "RUSTDOC*", "RUSTUP_*",
	"BAZEL*",

	// Version control and infrastructure tools.
	"GIT_*", "HG", "HGMERGE", "SVN_*", "SSH_*", "RSYNC_*", "GNUPGHOME", "GH_*", "KUBECONFIG",
	"KUBECTL_*", "HELM_*", "DOCKER_*", "COMPOSE_*", "CONTAINER_HOST", "CONTAINERS_*", "TF_CLI_*",
	"ANSIBLE_*", "CLOUDSDK_*", "AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE", "AWS_PROFILE",
	"WGETRC", "NETRC", "PSQLRC",

	// Proxies and TLS trust.
	"HTTP_PROXY", "HTTPS_PROXY", "FTP_PROXY", "GRPC_PROXY", "ALL_PROXY", "NO_PROXY",
	"SSL_CERT_FILE", "SSL_CERT_DIR", "SSLKEYLOGFILE", "*_CA_BUNDLE", "GRPC_DEFAULT_SSL_*",
}

var (
	// plainName matches conventional variable names. Others can have a special
	// meaning, such as bash's BASH_FUNC_name%%.
	plainName = regexp.MustCompile(`^[A-Za-z_][A-Za-z0-9_.-]*$`)

	// unsafeValue matches values that run commands under any name: shell functions, make
	// functions such as $(shell ...), expansions in an array subscript, which bash evaluates
	// in arithmetic, and a word that is a command substitution. Other uses of $( are common
	// in passwords, and run nothing unless a script evaluates the value.
	unsafeValue = regexp.MustCompile(`(?s)^\(\)\s*\{|\$[({][\w|-]*[\s\v]|\w\[.*[$\x60].*\]|(^|\s)\$\([a-z./].*\)`)

	// optionWord matches a command-line option, or a file of options.
	optionWord = regexp.MustCompile(`(^|\s)["']?[-@]`)

	separators = strings.NewReplacer("-", "_", ".", "_")
)

// A verdict says what becomes of a workload's variable.
type verdict int

const (
	passed verdict = iota
	// ignored is for a variable that describes the image or its machine.
	ignored
	// withheld is for an unsafe variable that the application may miss.
	withheld
)

// judge decides about a variable of a workload, which is untrusted input. One that matches an
// allow pattern passes if it can.
//
// All code that exposes the environment to local programs must use judge.
func judge(name, value string, allow []string) verdict {
	switch {
	case !isEncodable(name, value):
		return withheld
	case matchAny(allow, name):
		return passed
	case describesImage(normalize(name), value):
		return ignored
	case IsSafe(name, value):
		return passed
	}
	return withheld
}

// isEncodable reports whether NAME=VALUE sets exactly the variable called name.
func isEncodable(name, value string) bool {
	return name != "" && !strings.ContainsAny(name, "=\x00") && !strings.Contains(value, "\x00")
}

// IsSafe reports whether a variable is not known to load code or reconfigure local programs.
func IsSafe(name, value string) bool {
	hasShellCode := strings.ContainsAny(value, "$`(") && unsafeValue.MatchString(value) // the expression is slow on large values
	if !plainName.MatchString(name) || hasShellCode {
		return false
	}
	name = normalize(name)
	suspect := matchAny(unsafeNames, name) || followsUnsafeConvention(name, value)
	return !suspect || isHarmless(name, value)
}

// normalize returns the form of a name that the patterns match. Windows ignores case in all
// names, and npm and curl do so in some.
func normalize(name string) string { return separators.Replace(strings.ToUpper(name)) }

// followsUnsafeConvention covers the endings that tools and applications share.
func followsUnsafeConvention(name, value string) bool {
	if strings.HasSuffix(name, "_OPTIONS") {
		return optionWord.MatchString(value) // unlike sslmode=require
	}
	// A search path is one word, like MANPATH and unlike SERVER_SERVLET_CONTEXTPATH.
	return strings.HasSuffix(name, "PATH") && !strings.Contains(strings.TrimLeft(name, "_"), "_")
}

func matchAny(patterns []string, name string) bool {
	return slices.ContainsFunc(patterns, func(pattern string) bool {
		ok, _ := path.Match(pattern, name) // patterns are validated beforehand
		return ok
	})
}
