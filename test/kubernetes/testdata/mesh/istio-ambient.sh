# Istio's ambient mode. The node's proxy has sockets in the pod's network, which have the mark 0x539.
# It calls the application from the caller's address.
ip rule add fwmark 0x111 lookup 100
ip route add local default dev lo table 100
iptables-restore <<END
*mangle
# The responses to the proxy's connections get the mark 0x111, so that they stay in the pod.
-A PREROUTING -m mark --mark 0x539/0xfff -j CONNMARK --set-xmark 0x111/0xfff
-A OUTPUT -m connmark --mark 0x111/0xfff -j CONNMARK --restore-mark
COMMIT
*nat
# Inbound connections go to the proxy.
-A PREROUTING ! -d 127.0.0.1 -p tcp ! --dport 15008 -m mark ! --mark 0x539/0xfff -j REDIRECT --to-ports 15006
# What leaves the pod goes to the proxy, unless it comes from there or answers it.
-A OUTPUT -p tcp -m mark --mark 0x111/0xfff -j ACCEPT
-A OUTPUT -o lo -j ACCEPT
-A OUTPUT -p tcp -m mark ! --mark 0x539/0xfff -j REDIRECT --to-ports 15001
COMMIT
END
meshproxy -enroll /node/socket
