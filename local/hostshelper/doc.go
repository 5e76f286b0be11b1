// Package hostshelper is the only part of the hosts mode that runs as an administrator.
//
// [Start] runs this executable again, through sudo or User Account Control unless it is privileged
// already. That helper serves one connection. It has no credentials, and accepts nothing but
// names that pass the [hostsfile.Policy] in its arguments, and addresses in [hostsfile.Range].
// When the connection ends, for whatever reason, it undoes its changes and exits. If the helper dies
// too, the next one does that: a session is alive while its helper holds the lock of a file.
//
// A Service and a local server on all addresses may have the same port, and each system has its
// own rules for that:
//
//   - Linux refuses the second bind. The session therefore listens on other ports, to which the
//     helper redirects with nftables. That also serves ports below 1024.
//   - macOS allows it for sockets of one user with SO_REUSEADDR, and prefers the specific address.
//     The session creates each socket, and the helper binds those below 1024. It also adds each
//     address to lo0, which has only 127.0.0.1.
//   - Windows allows it, unless the local server came first and has SO_EXCLUSIVEADDRUSE.
package hostshelper
