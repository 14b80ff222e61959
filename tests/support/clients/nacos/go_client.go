// A nacos-sdk-go client. See programs.py for its commands.
package main

import (
	"bufio"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync/atomic"

	"github.com/nacos-group/nacos-sdk-go/v2/clients"
	"github.com/nacos-group/nacos-sdk-go/v2/common/constant"
	"github.com/nacos-group/nacos-sdk-go/v2/model"
	"github.com/nacos-group/nacos-sdk-go/v2/vo"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	var servers []constant.ServerConfig
	for _, address := range strings.Split(os.Args[1], ",") {
		host, port, _ := strings.Cut(address, ":")
		servers = append(servers, *constant.NewServerConfig(host, must(strconv.ParseUint(port, 10, 16))))
	}
	port := must(strconv.ParseUint(os.Args[2], 10, 16))
	config := constant.NewClientConfig(constant.WithCacheDir("cache"), constant.WithLogDir("logs"))
	if password := os.Getenv("PASSWORD"); password != "" {
		config.Username, config.Password = "shop", password
	}
	naming := must(clients.NewNamingClient(vo.NacosClientParam{ClientConfig: config, ServerConfigs: servers}))
	var pushed atomic.Value
	changed := func(hosts []model.Instance, _ error) { pushed.Store(hosts) }
	must(0, naming.Subscribe(&vo.SubscribeParam{ServiceName: "shop", SubscribeCallback: changed}))
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		hosts, _ := pushed.Load().([]model.Instance)
		switch line := lines.Text(); line {
		case "register", "persist":
			must(naming.RegisterInstance(vo.RegisterInstanceParam{
				ServiceName: "shop", Ip: "127.0.0.1", Port: port, ClusterName: "east", Weight: 3,
				Enable: true, Healthy: true, Ephemeral: line == "register",
				Metadata: map[string]string{"colour": "red"},
			}))
		case "leave":
			must(naming.DeregisterInstance(vo.DeregisterInstanceParam{
				ServiceName: "shop", Ip: "127.0.0.1", Port: port, Cluster: "east", Ephemeral: true,
			}))
		case "find":
			hosts = must(naming.SelectAllInstances(vo.SelectAllInstancesParam{ServiceName: "shop"}))
		}
		var ports []uint64
		for _, host := range hosts {
			if host.Healthy {
				ports = append(ports, host.Port)
			}
		}
		fmt.Println("ports", ports)
	}
}
