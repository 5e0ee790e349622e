// A handshake peer on Go's crypto/tls.
package main

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"log"
	"os"
)

func main() {
	role, port, files := os.Args[1], os.Args[2], os.Args[3:]
	own, err := tls.LoadX509KeyPair(files[0], files[1])
	check(err)
	pem, err := os.ReadFile(files[2])
	check(err)
	trust := x509.NewCertPool()
	trust.AppendCertsFromPEM(pem)
	config := &tls.Config{
		Certificates: []tls.Certificate{own},
		RootCAs:      trust,
		ClientCAs:    trust,
		ClientAuth:   tls.RequireAndVerifyClientCert,
		MinVersion:   tls.VersionTLS13,
		NextProtos:   []string{"zt/1"},
	}
	if role == "client" {
		client(port, config)
	} else {
		server(config)
	}
}

func client(port string, config *tls.Config) {
	conn, err := tls.Dial("tcp", "127.0.0.1:"+port, config)
	check(err)
	_, err = conn.Write(make([]byte, 64))
	check(err)
	_, err = io.ReadFull(conn, make([]byte, 1))
	check(err)
}

func server(config *tls.Config) {
	listener, err := tls.Listen("tcp", "127.0.0.1:0", config)
	check(err)
	fmt.Println("port", listener.Addr().String()[len("127.0.0.1:"):])
	conn, err := listener.Accept()
	check(err)
	check(conn.(*tls.Conn).Handshake())
	fmt.Println("accepted")
	_, err = conn.Write([]byte("no ZT here\n"))
	check(err)
	check(conn.Close())
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
