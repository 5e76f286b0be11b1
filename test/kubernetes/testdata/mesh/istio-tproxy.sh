# Istio's mode TPROXY. The proxy runs as root in group 1337. It calls the application from the
# caller's address, with the mark 1337.
ip rule add fwmark 1337 lookup 133
ip route add local default dev lo table 133
iptables-restore <<END
*mangle
# The proxy's connections to the application keep their mark, so that the responses stay in the pod.
-A PREROUTING -p tcp -m mark --mark 1337 -j CONNMARK --save-mark
-A PREROUTING -p tcp -m mark --mark 1337 -j RETURN
-A OUTPUT -p tcp -m connmark --mark 1337 -j CONNMARK --restore-mark
# Connections within the pod are left alone, unless the proxy calls its own pod as it would call another.
-A OUTPUT -o lo ! -d 127.0.0.1 -p tcp -m mark ! --mark 1337 -m owner --gid-owner 1337 -j MARK --set-mark 1338
-A PREROUTING -i lo -m mark ! --mark 1338 -j RETURN
# Inbound connections go to the proxy, except those to its own ports.
-A PREROUTING -p tcp -m multiport --dports 15008,15020,15021,15090 -j RETURN
-A PREROUTING -p tcp -m conntrack --ctstate RELATED,ESTABLISHED -j MARK --set-mark 1337
-A PREROUTING -p tcp -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A PREROUTING ! -d 127.0.0.1 -p tcp -j TPROXY --on-port 15006 --tproxy-mark 1337
COMMIT
*nat
# What leaves the pod goes to the proxy, unless it comes from there.
-A OUTPUT -o lo -j RETURN
-A OUTPUT -m owner --gid-owner 1337 -j RETURN
-A OUTPUT -p tcp -j REDIRECT --to-ports 15001
COMMIT
END
