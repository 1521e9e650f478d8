// Uses Redigo through Sentinel, and prints `ok` after each success. `../../redigo.py` completes and builds it.
package main

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/FZambia/sentinel"
	"github.com/gomodule/redigo/redis"
)

func main() {
	// The documented configuration goes here.
	for ; ; time.Sleep(200 * time.Millisecond) {
		connection := pool.Get()
		if _, err := connection.Do("INCR", "redigo"); err != nil {
			fmt.Println(err)
		} else {
			fmt.Println("ok")
		}
		connection.Close()
	}
}
