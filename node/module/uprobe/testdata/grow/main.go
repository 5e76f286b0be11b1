// Grow makes 1,000 calls of main.descend for each line of its input, on stacks that grow
// and are inspected, and then prints a line.
package main

import (
	"os"
	"runtime"
)

//go:noinline
func descend(depth int) int {
	var frame [512]byte
	frame[depth] = 1
	if depth == 1 {
		runtime.GC()
		return 0
	}
	return descend(depth-1) + int(frame[depth/2])
}

func main() {
	for line := make([]byte, 1); ; {
		if _, err := os.Stdin.Read(line); err != nil {
			return
		}
		done := make(chan int)
		for range 10 {
			go func() { done <- descend(100) }()
		}
		for range 10 {
			<-done
		}
		os.Stdout.WriteString("\n")
	}
}
