vmail_user /var/vmail
cp "dovecot-$DOVECOT.conf" /etc/dovecot/conf.d/99-panel.conf
[ "$DOVECOT" != 2.3 ] || cat dovecot-sql.conf.ext >>/etc/dovecot/dovecot-sql.conf.ext
lmtp_delivery conf.d/10-master.conf
submission submission conf.d/10-master.conf

# Every node copies the redo log out of the image, so keep it small.
printf '[mysqld]\ninnodb_log_file_size = 8M\n' >/etc/mysql/mariadb.conf.d/90-small.cnf
mariadbd --user=mysql --bootstrap <users.sql

table() { # PARAMETER QUERY
    printf 'user = mail\npassword = lookup\nhosts = 127.0.0.1\ndbname = mail\nquery = %s\n' "$2" >"/etc/postfix/$1.cf"
    postconf "$1=proxy:mysql:/etc/postfix/$1.cf"
}
table virtual_mailbox_domains "SELECT DISTINCT 1 FROM users WHERE domain = '%s'"
table virtual_mailbox_maps "SELECT 1 FROM users WHERE email = '%s'"
table virtual_alias_maps "SELECT destination FROM aliases WHERE source = '%s'"

rspamd_as_milter
# At shutdown rspamd would wait for twice its task_timeout, even when idle.
mkdir /etc/systemd/system/rspamd.service.d
printf '[Service]\nTimeoutStopSec=2\n' >/etc/systemd/system/rspamd.service.d/stop.conf
