// Package wine tests the Windows build of the CLI against real servers and nodes on Linux.
// Package winetest describes the machine and what Wine cannot show. TestWindows in
// test/kubernetes covers the login with a kubeconfig.
package wine
