//go:build strict || chaos

package main

import _ "trivet/test/kit/strict" // only in the builds that tests start
