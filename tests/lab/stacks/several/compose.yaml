# Several containers, whose data is in named volumes. The passwords are in a database.
services:
  accounts:
    image: lab-mail:1
    restart: always
    command: [redis-server, --dir, /data, --appendonly, "yes", --appendfsync, always, --protected-mode, "no"]
    volumes: ["accounts:/data"]
    networks: { default: { ipv4_address: 172.22.1.249 } }
  imap:
    image: lab-mail:1
    restart: always
    hostname: mail
    command: [serve, imap]
    ports: ["143:143", "993:993"]
    volumes: ["./conf:/conf:ro", "boxes:/var/mail"]
  smtp:
    image: lab-mail:1
    restart: always
    hostname: mail
    command: [serve, smtp]
    ports: ["25:25", "587:587"]
    volumes: ["./conf:/conf:ro", "queue:/var/spool/postfix"]
  watchdog:
    image: lab-mail:1
    restart: always
    command: [/usr/local/bin/watch]
    volumes: ["/var/run/docker.sock:/run/docker.sock"]
networks:
  default:
    ipam: { config: [{ subnet: 172.22.1.0/24 }] }
volumes:
  accounts:
  boxes:
  queue:
