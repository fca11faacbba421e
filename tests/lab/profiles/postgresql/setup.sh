vmail_user /var/vmail
cp "dovecot-$DOVECOT.conf" /etc/dovecot/conf.d/99-users.conf
[ "$DOVECOT" != 2.3 ] || cat dovecot-sql.conf.ext >>/etc/dovecot/dovecot-sql.conf.ext
lmtp_delivery conf.d/10-master.conf
submission submission conf.d/10-master.conf

version=$(ls /etc/postgresql)
pg_ctlcluster "$version" main start
runuser -u postgres -- psql -Xq -v ON_ERROR_STOP=1 <tables.sql
pg_ctlcluster "$version" main stop

table() { # PARAMETER QUERY
    printf 'user = mail\npassword = lookup\nhosts = 127.0.0.1\ndbname = mail\nquery = %s\n' "$2" >"/etc/postfix/$1.cf"
    postconf "$1=proxy:pgsql:/etc/postfix/$1.cf"
}
table virtual_mailbox_domains "SELECT DISTINCT 1 FROM users WHERE domain = '%s'"
table virtual_mailbox_maps "SELECT 1 FROM users WHERE email = '%s'"
table virtual_alias_maps "SELECT destination FROM aliases WHERE source = '%s'"
