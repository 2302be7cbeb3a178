// Publishes each line "KEY VALUE" of the standard input. Usage: publish ADDRESS TOPIC
package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"log"
	"os"
	"strings"

	"example/connect"
	pb "example/gen"
)

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: publish ADDRESS TOPIC")
	}
	client := connect.To(os.Args[1])
	lines := bufio.NewScanner(os.Stdin)
	for lines.Scan() {
		key, value, _ := strings.Cut(lines.Text(), " ")
		_, err := client.Publish(context.Background(), &pb.PublishRequest{
			Topic:     os.Args[2],
			Messages:  []*pb.Message{{Key: []byte(key), Value: []byte(value)}},
			RequestId: rand.Text(), // gRPC's retries repeat it, so the message is stored once
		})
		if err != nil {
			log.Fatal(err)
		}
	}
	if err := lines.Err(); err != nil {
		log.Fatal(err)
	}
}
