// Publishes each line "KEY VALUE" of the standard input. Usage: publish ADDRESS TOPIC
package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"log"
	"os"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"

	pb "example/gen"
)

const retryPolicy = `{"methodConfig": [{
	"name": [{"service": "quorumlog.messaging.v1.MessagingService", "method": "Publish"}],
	"timeout": "60s",
	"waitForReady": true,
	"retryPolicy": {"retryableStatusCodes": ["UNAVAILABLE"], "maxAttempts": 5,
		"initialBackoff": "0.5s", "backoffMultiplier": 3, "maxBackoff": "10s"}
}]}`

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: publish ADDRESS TOPIC")
	}
	connection, err := grpc.NewClient(os.Args[1],
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 10 * time.Second}),
		grpc.WithDefaultServiceConfig(retryPolicy))
	if err != nil {
		log.Fatal(err)
	}
	defer connection.Close()
	client := pb.NewMessagingServiceClient(connection)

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
